/** Runs one offered task: starts it, renews its lease, sends its progress, logs and steps, and reports its outcome. */
import { inspect } from "node:util";
import type { Connection } from "./connection.ts";
import { parse, stringify } from "./json.ts";
import type { ErrorReport, HeldItem, Offer } from "./orbit.ts";

/** Leases are renewed on the event loop, so a handler must leave long computations to `node:worker_threads`. */
export type Handler = (payload: any, context: Context) => Promise<unknown>;

export interface Context {
  task: Offer["task"];
  /** Send it with each write to an external system that can reject older tokens. */
  fencingToken: string;
  /** Aborted when the work must stop: after a cancel, a timeout or a lost lease, or at the end of a drain. */
  signal: AbortSignal;
  progress(percent: number, message?: string): void;
  log(line: string): void;
  /**
   * Runs `work` unless an earlier attempt has completed this step. Await one step at a time. With `once`, the work is
   * never repeated: if it throws or is interrupted, the task becomes UNKNOWN.
   */
  step<T>(name: string, work: () => Promise<T>, options?: { once?: boolean }): Promise<T>;
}

/** Throw it to fail a task without a retry. */
export class PermanentError extends Error {
  override name = "PermanentError";
}

type StopReason = "CANCELED" | "LEASE_LOST" | "DRAIN_EXPIRED";
type StepEvent = { event: "BEGUN" } | { event: "DONE"; result: unknown };
type Report =
  | { outcome: "SUCCEEDED"; result: unknown }
  | { outcome: "FAILED"; error: ErrorReport; retryable: boolean }
  | { outcome: "LOST"; error: ErrorReport }
  | { outcome: "CANCELED" };

const TICK_MS = 1000;
const LOG_LINE_LENGTH_MAX = 8192;

export class Attempt {
  private readonly held: HeldItem;
  private readonly stopper = new AbortController();
  private readonly recordedSteps = new Map<string, unknown>();
  private readonly usedStepNames = new Set<string>();
  private leaseTimer?: NodeJS.Timeout;
  private renewAt = 0;
  private renewal?: Promise<void>;
  private logDelivery?: Promise<void>;
  private unsentProgress?: { percent: number; message?: string };
  private unsentLog = { lines: [] as string[], bytes: 0, dropped: 0 };
  private readonly connection: Connection;
  private readonly offer: Offer;

  constructor(connection: Connection, offer: Offer) {
    this.connection = connection;
    this.offer = offer;
    this.held = { attempt_id: offer.attempt_id, fencing_token: offer.fencing_token };
  }

  /** Resolves when the server has answered the outcome, or has refused the start. */
  async run(handler: Handler): Promise<void> {
    const sentAt = performance.now();
    const [started] = (await this.connection.request({ type: "start", items: [this.held] })).items;
    if (started.status !== "STARTED") return;
    for (const step of started.steps ?? []) {
      if (step.state === "DONE") this.recordedSteps.set(step.name, step.result);
    }
    this.extendLease(sentAt);
    const ticks = setInterval(() => this.tick(), Math.min(TICK_MS, this.connection.welcome.lease_ms / 6));

    const report = await this.call(handler);
    // The server discards progress and log lines that arrive after the outcome.
    await Promise.all([this.renewal, this.logDelivery]);
    this.tick();
    await Promise.all([this.renewal, this.logDelivery]);
    await this.finish(report);
    clearInterval(ticks);
    clearTimeout(this.leaseTimer);
  }

  stop(reason: StopReason): void {
    this.stopper.abort(new Stopped(reason));
  }

  private async call(handler: Handler): Promise<Report> {
    const { task, fencing_token } = this.offer;
    const { signal } = this.stopper;
    const context: Context = {
      task,
      fencingToken: fencing_token,
      signal,
      progress: (percent, message) => this.progress(percent, message),
      log: (line) => this.log(line),
      step: (name, work, options) => this.step(name, work, options?.once ?? false),
    };
    try {
      signal.throwIfAborted();
      // A success is reported even after a lost lease. As a late result, it resolves an UNKNOWN task.
      return { outcome: "SUCCEEDED", result: await handler(task.payload, context) };
    } catch (error) {
      if (!signal.aborted) return this.failure(error);
      const { reason, message } = signal.reason as Stopped;
      return reason === "CANCELED" ? { outcome: "CANCELED" } : { outcome: "LOST", error: { code: reason, message } };
    }
  }

  private failure(thrown: unknown): Report {
    const error = thrown instanceof Error ? thrown : new Error(inspect(thrown));
    const message = this.offer.task.sensitive ? "The message of a sensitive task is hidden." : error.message;
    return {
      outcome: "FAILED",
      error: { code: clip(error.name, 128), message: clip(message, 4096) },
      retryable: !(error instanceof PermanentError),
    };
  }

  /** If the outcome cannot be sent or stored, the task fails with the reason. A retry would only repeat its work. */
  private async finish(report: Report): Promise<void> {
    const refusal = await this.sendReport(report).catch(String);
    if (refusal === undefined) return;
    const error = { code: "REPORT_REFUSED", message: clip(refusal, 4096) };
    await this.sendReport({ outcome: "FAILED", error, retryable: false });
  }

  /** Returns the server's reason if it has refused the report. */
  private async sendReport(report: Report): Promise<string | undefined> {
    const [item] = (await this.connection.request({ type: "finish", items: [{ ...this.held, ...report }] })).items;
    console.info(`Task ${this.offer.task.task_id} reported ${report.outcome}: ${item.status}`);
    return item.status === "INVALID" ? item.message : undefined;
  }

  /** Renewals continue after a lost lease, so that the server knows that the work has not stopped yet. */
  private tick(): void {
    if (this.unsentProgress || performance.now() >= this.renewAt) {
      this.renewal ??= this.renew().finally(() => (this.renewal = undefined));
    }
    if (this.unsentLog.lines.length > 0) {
      this.logDelivery ??= this.sendLog().finally(() => (this.logDelivery = undefined));
    }
  }

  private async renew(): Promise<void> {
    const renewal = { ...this.held, progress: this.unsentProgress };
    this.unsentProgress = undefined;
    const sentAt = performance.now();
    const [item] = (await this.connection.request({ type: "renew", items: [renewal] })).items;
    if (item.status === "LOST") {
      this.renewAt = sentAt + this.connection.welcome.lease_ms / 3;
      return this.stop("LEASE_LOST");
    }
    this.extendLease(sentAt);
    if (item.cancel_requested) this.stop("CANCELED");
  }

  /** A lease counts from when its request was sent, on a monotonic clock. So it never ends later than the server's. */
  private extendLease(sentAt: number): void {
    const leaseMs = this.connection.welcome.lease_ms;
    const leftMs = sentAt + leaseMs - performance.now();
    this.renewAt = sentAt + leaseMs / 3;
    clearTimeout(this.leaseTimer);
    if (leftMs <= 0) this.stop("LEASE_LOST");
    else this.leaseTimer = setTimeout(() => this.stop("LEASE_LOST"), leftMs).unref();
  }

  private progress(percent: number, message?: string): void {
    if (!(percent >= 0 && percent <= 100)) throw new RangeError(`percent must be 0 to 100, not ${percent}`);
    this.unsentProgress = { percent: Math.floor(percent), message: message ? clip(message, 1000) : undefined };
  }

  private log(text: string): void {
    const bytesMax = this.connection.welcome.log_bytes_max;
    if (bytesMax === undefined) return; // This server keeps no logs.
    const log = this.unsentLog;
    const line = `${clip(text, LOG_LINE_LENGTH_MAX)}\n`;
    log.lines.push(line);
    log.bytes += Buffer.byteLength(line);
    while (log.bytes > bytesMax) {
      log.bytes -= Buffer.byteLength(log.lines.shift()!);
      log.dropped += 1;
    }
  }

  private async sendLog(): Promise<void> {
    const { lines, dropped } = this.unsentLog;
    this.unsentLog = { lines: [], bytes: 0, dropped: 0 };
    const item = { ...this.held, text: lines.join(""), dropped: Math.min(dropped, 1_000_000) };
    await this.connection.sendOnce({ type: "log", items: [item] }); // A repeat would store the lines twice.
  }

  private async step<T>(name: string, work: () => Promise<T>, once: boolean): Promise<T> {
    if (this.usedStepNames.has(name)) throw new PermanentError(`The step name "${name}" is used twice.`);
    this.usedStepNames.add(name);
    if (this.recordedSteps.has(name)) return this.recordedSteps.get(name) as T;
    this.stopper.signal.throwIfAborted();
    if (once) await this.recordStep(name, { event: "BEGUN" });
    const result = await work();
    await this.recordStep(name, { event: "DONE", result });
    return parse(stringify(result)); // A later attempt gets it in this form too.
  }

  private async recordStep(name: string, event: StepEvent): Promise<void> {
    const [item] = (await this.connection.request({ type: "step", items: [{ ...this.held, name, ...event }] })).items;
    if (item.status === "INVALID") throw new PermanentError(`The step "${name}" was refused: ${item.message}`);
    if (item.status === "LOST") {
      this.stop("LEASE_LOST");
      throw this.stopper.signal.reason;
    }
    if (item.cancel_requested) this.stop("CANCELED");
  }
}

class Stopped extends Error {
  readonly reason: StopReason;

  constructor(reason: StopReason) {
    super(`The worker has stopped the task: ${reason}`);
    this.reason = reason;
  }
}

/** Shortens text, and replaces what Orbit cannot store: U+0000, and half of a character that was cut in two. */
function clip(text: string, lengthMax: number): string {
  return Buffer.from(String(text).slice(0, lengthMax)).toString().replaceAll("\0", "\ufffd");
}
