// Runs one worker until its queue is empty, and prints the seconds. Arguments: system, address, jobs and concurrency.

import { SYSTEMS } from "./systems.mjs";

const [system, addr, jobs, concurrency] = process.argv.slice(2);
let started;
let runs = 0;
const finished = await SYSTEMS[system].work(addr, Number(jobs), Number(concurrency), () => {
  started ??= performance.now();
  runs++;
});
if (runs !== Number(jobs)) throw new Error(`the handler ran ${runs} times for ${jobs} jobs`);
console.log((finished - started) / 1_000);
