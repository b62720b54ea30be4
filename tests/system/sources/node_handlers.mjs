// Runs the TypeScript example with handlers that a test can hold and release. The argument is the example's folder.
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const { runWorker } = await import(`${process.argv[2]}/runner.ts`);

const handlers = {
  async held({ gate, ignoresSignal }, context) {
    context.progress(10, "held");
    while (!existsSync(gate)) await sleep(20, null, ignoresSignal ? {} : { signal: context.signal });
    context.log("released");
    return "done";
  },
  async charge({ ledger }, context) {
    const id = await context.step("charge", async () => (appendFileSync(ledger, "charged\n"), 7), { once: true });
    if (context.task.attempt === 1) throw new Error("x".repeat(4095) + "😀");
    return id;
  },
  huge: async () => "x".repeat(2_000_000),
  large: async () => "x".repeat(300_000),
  circular: async () => globalThis,
  async numbers(payload, context) {
    const recorded = await context.step("echo", async () => payload);
    if (context.task.attempt === 1) throw new Error(`${recorded.id} ${recorded.fraction}`);
    return { payload, recorded, next: recorded.id + 1n, sum: payload.small + payload.price + payload.tenth };
  },
};

runWorker({
  url: process.env.ORBIT_URL,
  token: process.env.TOKEN,
  queues: [process.env.QUEUE],
  handlers: Object.entries(handlers).map(([name, run]) => ({ name, version: "v1", run })),
  drainTimeoutMs: Number(process.env.DRAIN_TIMEOUT_MS ?? 120_000),
});
