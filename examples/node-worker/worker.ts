/** A complete Orbit worker. Copy this folder, and replace the handler below with your own. */
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import type { Context } from "./attempt.ts";
import { runWorker } from "./runner.ts";

async function renderInvoice({ order, seconds }: { order: number; seconds: number }, context: Context) {
  context.log(`Rendering order ${order}`);
  // A retry of this task skips the step, and gets its recorded result.
  const pdf = await context.step("choose a name", async () => `${order}.pdf`);
  context.progress(50, `Writing ${pdf}`);
  await sleep(seconds * 1000, null, { signal: context.signal }); // This stands for the real work.
  return { pdf };
}

const { ORBIT_URL, ORBIT_CREDENTIALS_FILE } = process.env;
if (!ORBIT_URL || !ORBIT_CREDENTIALS_FILE) throw new Error("Set ORBIT_URL and ORBIT_CREDENTIALS_FILE.");
const { token, queues } = JSON.parse(readFileSync(ORBIT_CREDENTIALS_FILE, "utf8"));

runWorker({
  url: ORBIT_URL,
  token,
  queues: Object.values(queues),
  handlers: [{ name: "invoice.render", version: "v1", run: renderInvoice }],
});
