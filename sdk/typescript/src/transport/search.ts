/** Chooses among the seeds by asking for their status, so that no user's call finds out that one is silent. */

import { clearTimeout, setTimeout } from "../clock";
import type { WharfError } from "../errors";
import type { GetStatusResponse } from "../generated/proto";

/** After this long, the next address is tried too. */
export const STAGGER_MS = 250;
const LAST_WAIT_MS = 1_000;

export interface Answer {
  status?: GetStatusResponse;
  error?: WharfError;
}

/** Resolves to the first address whose node knows a leader, or else to the most promising one. */
export async function search(addrs: string[], stagger: number, ask: (addr: string) => Promise<Answer>): Promise<string> {
  const answers = new Map<string, Answer>();
  let wake = (): void => {};
  const first = (test: (answer: Answer) => unknown): string | undefined =>
    addrs.find((addr) => answers.has(addr) && test(answers.get(addr)!));
  const knowsLeader = (): string | undefined => first(({ status }) => status?.leader);
  const hasAnswered = (): string | undefined => first(({ error }) => !/UNAVAILABLE|DEADLINE/.test(error?.code ?? ""));
  /** Waits until the search is decided, all `asked` nodes have answered, or the time is up. */
  const wait = (ms: number, asked: number, decided: () => unknown): Promise<void> =>
    new Promise((resolve) => {
      const timer = setTimeout(resolve, ms);
      wake = () => void ((answers.size === asked || decided()) && (clearTimeout(timer), resolve()));
      wake();
    });

  for (const [index, addr] of addrs.entries()) {
    void ask(addr).then((answer) => (answers.set(addr, answer), wake()));
    await wait(stagger, index + 1, knowsLeader);
    if (knowsLeader()) break;
  }
  // If a node answers without a leader, an election is probably in progress. Otherwise the caller gets the error.
  await wait(LAST_WAIT_MS, addrs.length, hasAnswered);
  return knowsLeader() ?? hasAnswered() ?? first(() => true) ?? addrs[0]!;
}
