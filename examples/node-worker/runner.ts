/** Takes the server's offers, runs them in a fixed number of slots, and drains on SIGTERM or SIGINT. */
import { hostname } from "node:os";
import { Attempt, type Handler } from "./attempt.ts";
import { Connection } from "./connection.ts";
import type { HeldItem, Hello, Offer, ServerMessage } from "./orbit.ts";

export interface Options {
  url: string;
  token: string;
  /** Queue names or ids. */
  queues: string[];
  handlers: { name: string; version: string; run: Handler }[];
  /** How many tasks run at once. */
  concurrency?: number;
  /** How long running tasks may take after SIGTERM. Keep it 5 seconds below your platform's grace period. */
  drainTimeoutMs?: number;
}

const EXIT_GRACE_MS = 4000;

export function runWorker({ url, token, queues, handlers, concurrency = 8, drainTimeoutMs = 25_000 }: Options): void {
  // An attempt keeps its slot after a lost lease until its handler ends, so an offer may have to wait.
  const waiting = new Map<string, Offer>();
  const running = new Map<string, Attempt>();
  let isStopping = false;
  let isServerDraining = false;
  let mayGetOffers = false; // from `welcome` until `drained` or a disconnect

  const hello: Hello = {
    type: "hello",
    protocol: 1,
    worker_name: `${hostname()}-${process.pid}`,
    sdk: "orbit-node-worker/1",
    capacity: concurrency,
    queues: queues as Hello["queues"],
    handlers: handlers.map(({ name, version }) => ({ handler: name, handler_version: version })) as Hello["handlers"],
    resource_keys: true,
    steps: true,
    logs: true,
    late_results: true,
  };
  const connection = new Connection(url, token, hello, {
    message: receive,
    disconnected: () => {
      waiting.clear(); // The server returns reservations to their queues.
      mayGetOffers = false;
      exitIfDrained();
    },
    refused: (reason) => {
      console.error(`The server has refused this worker: ${reason}`);
      process.exit(1);
    },
  });

  function receive(message: ServerMessage): void {
    switch (message.type) {
      case "welcome":
        isServerDraining = false;
        mayGetOffers = true;
        for (const held of message.held) {
          if (held.state === "RESERVED" && !running.has(held.attempt_id)) release(held);
        }
        if (isStopping) void connection.sendOnce({ type: "drain" });
        break;
      case "offer":
        waiting.set(message.attempt_id, message);
        break;
      case "revoke":
        waiting.delete(message.attempt_id);
        break;
      case "cancel":
        running.get(message.attempt_id)?.stop("CANCELED");
        break;
      case "drain": // Running tasks continue. The connection reconnects when the server has closed it.
        isServerDraining = true;
        break;
      case "drained":
        mayGetOffers = false;
        exitIfDrained();
        break;
    }
    fillSlots();
  }

  function fillSlots(): void {
    for (const offer of waiting.values()) {
      if (isStopping || isServerDraining) release(offer);
      else if (running.size < concurrency) void run(offer);
      else break;
      waiting.delete(offer.attempt_id);
    }
  }

  function release({ attempt_id, fencing_token }: HeldItem): void {
    void connection.sendOnce({ type: "release", items: [{ attempt_id, fencing_token }] });
  }

  async function run(offer: Offer): Promise<void> {
    const { task } = offer;
    const handler = handlers.find(({ name, version }) => name === task.handler && version === task.handler_version)!;
    const attempt = new Attempt(connection, offer);
    running.set(offer.attempt_id, attempt);
    await attempt.run(handler.run);
    running.delete(offer.attempt_id);
    fillSlots();
    exitIfDrained();
  }

  function drain(): void {
    if (isStopping) return;
    isStopping = true;
    console.info(`Stopping. Running tasks: ${running.size}.`);
    void connection.sendOnce({ type: "drain" });
    setTimeout(() => running.forEach((attempt) => attempt.stop("DRAIN_EXPIRED")), drainTimeoutMs);
    setTimeout(() => process.exit(1), drainTimeoutMs + EXIT_GRACE_MS); // The remaining leases expire.
    exitIfDrained();
  }

  function exitIfDrained(): void {
    if (isStopping && !mayGetOffers && running.size === 0) process.exit(0);
  }

  process.on("SIGTERM", drain).on("SIGINT", drain);
}
