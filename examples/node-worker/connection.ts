/** Keeps a WebSocket to Orbit open, resumes the session after a disconnect, and pairs requests with their replies. */
import { WebSocket } from "ws";
import { parse, stringify } from "./json.ts";
import type { Hello, ServerMessage, Welcome, WorkerMessage } from "./orbit.ts"; // `npm run types` generates it.

type WithoutSeq<Message> = Message extends { seq: number } ? Omit<Message, "seq"> : never;
type Request = WithoutSeq<WorkerMessage>;
type ReplyTypes = { start: "started"; renew: "renewed"; step: "stepped"; finish: "finished" };
type Reply<Type extends keyof ReplyTypes> = Extract<ServerMessage, { type: ReplyTypes[Type] }>;

interface Pending {
  type: Request["type"];
  frame: Buffer;
  state: "queued" | "sent" | "delayed";
  failures: number;
  mayRepeat: boolean;
  resolve(reply?: ServerMessage): void;
}

interface Listener {
  /** Gets `welcome`, and the messages that are no replies. */
  message(message: ServerMessage): void;
  disconnected(): void;
  /** The worker or its configuration is wrong, so reconnecting would not help. */
  refused(reason: string): void;
}

const PING_INTERVAL_MS = 5000;
const SILENCE_MS_MAX = 15_000; // It leaves time to reconnect before a lease ends.
// Beyond these amounts of unanswered messages, only renewals are sent, so that they never wait behind bulk data.
const WINDOW_BYTES = 256 * 1024;
const WINDOW_MESSAGES = 48;
const FINAL_HTTP_STATUSES = [400, 401, 403];
const FINAL_CLOSE_CODES = [4400, 4401, 4403];

export class Connection {
  /** The latest `welcome`. It arrives before any offer. */
  welcome!: Welcome;
  private socket?: WebSocket; // It is set from `welcome` until the disconnect.
  private readonly pending = new Map<number, Pending>();
  private lastSeq = 0;
  private failures = 0;
  private readonly url: string;
  private readonly token: string;
  private readonly hello: Hello;
  private readonly listener: Listener;

  constructor(url: string, token: string, hello: Hello, listener: Listener) {
    this.url = url;
    this.token = token;
    this.hello = hello;
    this.listener = listener;
    this.connect();
  }

  /** Sends a message until the server has answered it. Rejects if it is too large or cannot be written as JSON. */
  async request<Type extends keyof ReplyTypes>(message: Request & { type: Type }): Promise<Reply<Type>> {
    return (await this.enqueue(message, true)) as Reply<Type>;
  }

  /** Resolves when the server has answered, or the connection was lost before that. */
  async sendOnce(message: Request): Promise<void> {
    await this.enqueue(message, false);
  }

  private enqueue(message: Request, mayRepeat: boolean): Promise<ServerMessage | undefined> {
    const seq = ++this.lastSeq;
    const frame = Buffer.from(stringify({ ...message, seq }));
    // The server would close the connection, and so disturb the other tasks.
    if (this.welcome && frame.length > this.welcome.max_message_bytes) {
      throw new RangeError(`The message has ${frame.length} bytes, and the limit is ${this.welcome.max_message_bytes}.`);
    }
    return new Promise((resolve) => {
      this.pending.set(seq, { type: message.type, frame, state: "queued", failures: 0, mayRepeat, resolve });
      this.flush();
    });
  }

  private flush(): void {
    if (!this.socket) return;
    const sent = [...this.pending.values()].filter(({ state }) => state === "sent");
    let messages = sent.length;
    let bytes = sent.reduce((sum, { frame }) => sum + frame.length, 0);
    for (const request of this.pending.values()) {
      const hasRoom = request.type === "renew" || (messages < WINDOW_MESSAGES && bytes < WINDOW_BYTES);
      if (request.state !== "queued" || !hasRoom) continue;
      request.state = "sent";
      this.socket.send(request.frame, { binary: false });
      messages += 1;
      bytes += request.frame.length;
    }
  }

  private connect(): void {
    // `new URL(path, base)` would drop a path prefix, and send the token to whatever serves the host's root.
    const url = `${this.url.replace(/\/+$/, "")}/v1/workers/connect`;
    const options = { headers: { Authorization: `Bearer ${this.token}` }, perMessageDeflate: false };
    const socket = new WebSocket(url, "orbit.worker.v1", options);
    const silence = setTimeout(() => socket.terminate(), SILENCE_MS_MAX);
    const pings = setInterval(() => socket.readyState === WebSocket.OPEN && socket.ping(), PING_INTERVAL_MS);

    socket.on("open", () => socket.send(JSON.stringify({ ...this.hello, session_id: this.welcome?.session_id })));
    socket.on("pong", () => silence.refresh());
    socket.on("message", (frame) => {
      silence.refresh();
      this.receive(socket, parse(String(frame)));
    });
    socket.on("unexpected-response", (_, { statusCode = 0 }) => {
      if (FINAL_HTTP_STATUSES.includes(statusCode)) return this.listener.refused(`HTTP status ${statusCode}`);
      console.error(`${url} has answered with HTTP status ${statusCode}.`);
      socket.terminate();
    });
    socket.on("error", (error) => console.error(`Connection error: ${error.message}`));
    socket.on("close", (code, reason) => {
      clearTimeout(silence);
      clearInterval(pings);
      if (FINAL_CLOSE_CODES.includes(code)) return this.listener.refused(`${code} ${reason}`);
      console.info(`Disconnected: ${code} ${reason}`);
      this.reconnect();
    });
  }

  private reconnect(): void {
    this.socket = undefined;
    for (const [seq, request] of this.pending) {
      if (request.state === "sent" && request.mayRepeat) request.state = "queued";
      else if (request.state === "sent") this.settle(seq);
    }
    this.listener.disconnected();
    setTimeout(() => this.connect(), backoffMs(this.failures++));
  }

  private receive(socket: WebSocket, message: ServerMessage): void {
    if (message.type === "error") console.error(`Server error: ${message.code}: ${message.message}`);
    if (message.type === "welcome") {
      console.info(`Connected to ${message.node_id} in ${message.resumed ? "the same" : "a new"} session.`);
      if (message.api_refusal) console.error(message.api_refusal);
      this.welcome = message;
      this.socket = socket;
      this.failures = 0;
      this.flush();
    }
    if (!("re" in message) || message.re === undefined) return this.listener.message(message);

    const request = this.pending.get(message.re);
    if (message.type === "error" && request?.mayRepeat) this.retryLater(request);
    else this.settle(message.re, message);
    this.flush();
  }

  private retryLater(request: Pending): void {
    request.state = "delayed";
    setTimeout(() => {
      request.state = "queued";
      this.flush();
    }, backoffMs(request.failures++));
  }

  private settle(seq: number, reply?: ServerMessage): void {
    this.pending.get(seq)?.resolve(reply);
    this.pending.delete(seq);
  }
}

/** Exponential backoff with jitter. It stays short, because leases run out meanwhile. */
function backoffMs(failures: number): number {
  return Math.min(250 * 2 ** failures, 4000) * (0.5 + Math.random() / 2);
}
