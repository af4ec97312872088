/**
 * Limits how many calls are open. Each takes up to two sockets, and the node has a limit too.
 *
 * A running call lends its place to one nested call at a time, so that waiting cannot deadlock.
 */

const MAX_CONCURRENT = 200;

interface Pool {
  free: number;
  /** A call waits in two pools, and takes the first permit that either has. */
  waiting: Set<(pool: Pool) => void>;
}

const shared: Pool = { free: MAX_CONCURRENT, waiting: new Set() };
const lent = new WeakMap<object, Pool>();

export async function withPermit<T>(
  parent: object | undefined,
  work: () => Promise<T>,
): Promise<T> {
  const pools = [shared];
  if (parent) {
    const own = lent.get(parent) ?? { free: 1, waiting: new Set() };
    lent.set(parent, own);
    pools.unshift(own);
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
