/**
 * Limits how many calls are open. Each takes up to two sockets, and the node has a limit too.
 *
 * A running call lends its place to one nested call at a time, so that waiting cannot deadlock. Each
 * tool also has a few places of its own: its caller may hold a semaphore for which all others wait.
 */

const SHARED_PLACES = 192;
const OWN_PLACES = 8;
/** So many tools at a time have their own places. */
const MAX_TOOLS = 16;

interface Pool {
  free: number;
  /** A call waits in several pools, and takes the first permit that any has. */
  waiting: Set<(pool: Pool) => void>;
}

const shared: Pool = { free: SHARED_PLACES, waiting: new Set() };
const lent = new WeakMap<object, Pool>();
/** Only those that are in use. */
const ofTools = new Map<string, Pool>();

export async function withPermit<T>(
  tool: string,
  parent: object | undefined,
  work: () => Promise<T>,
): Promise<T> {
  const pools = [shared];
  if (parent) {
    const own = lent.get(parent) ?? { free: 1, waiting: new Set() };
    lent.set(parent, own);
    pools.unshift(own);
  }
  if (pools.every((it) => it.free === 0) && (ofTools.has(tool) || ofTools.size < MAX_TOOLS)) {
    const own = ofTools.get(tool) ?? { free: OWN_PLACES, waiting: new Set() };
    ofTools.set(tool, own);
    pools.push(own);
  }
  let pool = pools.find((it) => it.free > 0);
  if (pool) pool.free--;
  else pool = await released(pools);
  try {
    return await work();
  } finally {
    const [next] = pool.waiting;
    if (next) next(pool);
    else pool.free++;
    if (ofTools.get(tool)?.free === OWN_PLACES) ofTools.delete(tool);
  }
}

function released(pools: Pool[]): Promise<Pool> {
  return new Promise((resolve) => {
    const take = (pool: Pool): void => {
      for (const it of pools) it.waiting.delete(take);
      resolve(pool);
    };
    for (const it of pools) it.waiting.add(take);
  });
}
