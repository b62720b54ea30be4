/** An Orbit worker in TypeScript with leases, cancel and drain. docs/reference/worker-protocol.md has the rules that it keeps. */
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocket } from "ws";
import type { ErrorReport, Offer, ServerMessage, WorkerMessage } from "./orbit.js"; // made from the published schema

type Report = { outcome: "SUCCEEDED"; result: unknown } | { outcome: "FAILED" | "CANCELED"; error: ErrorReport };
type Attempt = { offer: Offer; stop: AbortController; lease?: NodeJS.Timeout; report?: Report };
const HANDLERS: Record<string, (payload: any, signal: AbortSignal) => Promise<unknown>> = {
  // Sleeping simulates the work. It ends early if `signal` is aborted.
  "invoice.render": ({ order, seconds }, signal) => sleep(seconds * 1000, { pdf: `${order}.pdf` }, { signal }),
};
const { token, queues } = JSON.parse(readFileSync(process.env.ORBIT_CREDENTIALS_FILE!, "utf8"));
const attempts = new Map<string, Attempt>();
let leaving: boolean, leaseMs: number, renewals: NodeJS.Timeout, socket: WebSocket;

function connect(): void {
  const options = { headers: { Authorization: `Bearer ${token}` }, perMessageDeflate: false };
  socket = new WebSocket(new URL("/v1/workers/connect", process.env.ORBIT_URL), "orbit.worker.v1", options);
  const silence = setTimeout(() => socket.terminate(), 30_000); // the server pings every 10 s
  const handlers = Object.keys(HANDLERS).map((handler) => ({ handler, handler_version: "v1" }));
  const hello = { type: "hello", protocol: 1, worker_name: "ts", capacity: 8, queues: Object.values(queues), handlers };
  socket.on("open", () => socket.send(JSON.stringify(hello)));
  socket.on("ping", () => silence.refresh());
  socket.on("message", (text) => receive(JSON.parse(String(text))));
  socket.on("error", (error) => console.error(error.message));
  socket.on("close", (code, reason) => {
    if (code === 1000) process.exit(0); // drained
    console.error(`connection closed: ${code} ${reason}`);
    if ([4400, 4401, 4403].includes(code)) process.exit(1); // it would only happen again
    clearTimeout(silence);
    setTimeout(connect, 500 + Math.random() * 2000); // what runs goes on under its lease
  });
}

/** A message's number is the time at which it was sent, so that its answer tells from when a lease counts. */
const now = () => Math.floor(performance.now());
const send = (message: WorkerMessage) => socket.readyState === WebSocket.OPEN && socket.send(JSON.stringify(message));

/** Asks for what the attempt needs next. Asking again is safe, and makes up for a question or answer that was lost. */
function ask({ offer: { attempt_id, fencing_token }, lease, report }: Attempt): void {
  const held = { attempt_id, fencing_token };
  if (report) send({ type: "finish", seq: now(), items: [{ ...held, ...report }] });
  else send({ type: lease ? "renew" : "start", seq: now(), items: [held] });
}

function receive(message: ServerMessage): void {
  if (message.type === "welcome") {
    leaseMs = message.lease_ms;
    clearInterval(renewals);
    renewals = setInterval(() => attempts.forEach(ask), leaseMs / 3);
    attempts.forEach(ask);
    if (leaving) send({ type: "drain", seq: now() });
  } else if (message.type === "offer") {
    attempts.set(message.attempt_id, { offer: message, stop: new AbortController() });
    ask(attempts.get(message.attempt_id)!);
  } else if (message.type === "revoke") attempts.delete(message.attempt_id);
  else if (message.type === "cancel") attempts.get(message.attempt_id)?.stop.abort();
  else if (message.type === "error") console.error(message.code, message.message);
  else if (message.type === "started" || message.type === "renewed" || message.type === "finished")
    for (const item of message.items) {
      const attempt = attempts.get(item.attempt_id);
      if (!attempt) continue;
      if (item.status === "STARTED" || item.status === "RENEWED") {
        if (!attempt.lease) void run(attempt);
        clearTimeout(attempt.lease);
        attempt.lease = setTimeout(drop, message.re + leaseMs - now(), attempt);
        if (item.status === "RENEWED" && item.cancel_requested) attempt.stop.abort();
      } else if (item.status === "INVALID") {
        settle(attempt, { outcome: "FAILED", error: { code: item.code, message: item.message } });
      }
      else drop(attempt); // committed, refused or lost
    }
}

async function run(attempt: Attempt): Promise<void> {
  const [task, signal] = [attempt.offer.task, attempt.stop.signal];
  try {
    settle(attempt, { outcome: "SUCCEEDED", result: await HANDLERS[task.handler]!(task.payload, signal) });
  } catch ({ name: code, message }: any) {
    settle(attempt, { outcome: signal.aborted ? "CANCELED" : "FAILED", error: { code, message } });
  }
}

function settle(attempt: Attempt, report: Report): void {
  attempt.report = report;
  if (attempts.has(attempt.offer.attempt_id)) ask(attempt); // else it was lost, and its result with it
}

function drop(attempt: Attempt): void {
  attempts.delete(attempt.offer.attempt_id);
  attempt.stop.abort();
}

process.on("SIGTERM", () => {
  leaving = true;
  send({ type: "drain", seq: now() });
});
connect();
