/**
 * Which tools exist at the moment, by name.
 *
 * The result of a tool holds only while the tools that it has asked are defined as they were. Its
 * lookup does not run it, and so takes all tools with those names. A variant is a tool with all its
 * options.
 *
 * What a running tool makes did not exist at its lookup. A tool that it derives with `options` or
 * `sample` keeps the variant that it came from. One that it defines is hidden, except from the
 * tools that may have captured it: its siblings, and all that are defined later. After the run it
 * counts for the others too, but only beside another one, since nothing tells whether it is in use.
 *
 * The run of a volatile or effectful tool is never reused, and may bind variables anew. So what it
 * makes counts as made outside any run.
 */

import { AsyncLocalStorage } from "node:async_hooks";

import type { Strays } from "./strays.js";
import type { Timing } from "./timeouts.js";

export const TOOL_PREFIX = "=tool ";

/** A call whose function may be running. */
export interface Run {
  readonly isClosed: boolean;
  readonly isMemoised: boolean;
  readonly timing: Timing;
  readonly strays: Strays;
  /** Itself, or after its end the next open run around it. */
  readonly nearestOpen: Run | undefined;
  /** Its own `accept`, or else that of its caller. */
  readonly accept: string | undefined;
  /** What a model call or a program sends, so that the node notes whose answer it gets. */
  claimForRequest(): string | undefined;
  /** Whether it is that run, or is nested in it. */
  isWithin(run: Run): boolean;
  /** The function has used something that cannot be tracked. */
  noteVolatile(): void;
  /** The function runs the wasm module at this path. */
  noteModule(path: string): void;
}

export interface Variant<D> {
  definition: D;
  /** Later variants have higher numbers. */
  number: number;
  /** The call in which `tool` has made it. Later options capture nothing more. */
  origin?: Run;
  /** The run that has defined the tool. */
  definedIn?: Run;
  /** Whether that run has only derived it from an earlier tool. */
  isDerived: boolean;
}

/** The innermost call whose function is running. */
export const current = new AsyncLocalStorage<Run | undefined>();

/** The `current` of each copy of this package in the process. Other versions rely on this shape. */
type Copies = AsyncLocalStorage<RunOfCopy | undefined>[];
type RunOfCopy = Pick<Run, "isClosed" | "isMemoised" | "noteVolatile">;
const shared = globalThis as Record<symbol, Copies | undefined>;
const copies = (shared[Symbol.for("evalmesh.current")] ??= []);
copies.push(current);

/** Keeps the enclosing runs of other copies from being cached. Returns whether there are any. */
export function spoilOtherCopies(): boolean {
  const runs = copies.flatMap((it) => (it === current ? [] : (it.getStore() ?? [])));
  const open = runs.filter((it) => it.isMemoised && !it.isClosed);
  for (const run of open) run.noteVolatile();
  return open.length > 0;
}

/** The call whose function the present code is part of. Work that it starts may outlive it. */
export function running(): Run | undefined {
  const run = current.getStore();
  return run?.isClosed ? undefined : run;
}

/** The run in which a program is nested. Work that outlives its run belongs to an outer one. */
export function caller(): Run | undefined {
  return current.getStore()?.nearestOpen;
}

/** The run to which a tool belongs that is made now. */
export function defining(): Run | undefined {
  const run = running();
  return run?.isMemoised ? run : undefined;
}

/** A variant stays registered until its tool has been collected. */
export class Registry<D> {
  readonly #byName = new Map<string, Set<WeakRef<Variant<D>>>>();
  #count = 0;
  readonly #collected = new FinalizationRegistry<() => void>((forget) => forget());

  register(name: string, definition: D, base?: Variant<D>, isDerived = false): Variant<D> {
    const number = ++this.#count;
    const origin = base ? base.origin : current.getStore();
    const variant = { definition, number, origin, definedIn: defining(), isDerived };
    const all = this.#byName.get(name) ?? new Set<WeakRef<Variant<D>>>();
    const reference = new WeakRef(variant);
    this.#byName.set(name, all.add(reference));
    this.#collected.register(variant, () => {
      all.delete(reference);
      if (all.size === 0 && this.#byName.get(name) === all) this.#byName.delete(name);
    });
    return variant;
  }

  /** The variants with a name that the lookup of a tool finds. */
  visible(name: string, to: Variant<D> | undefined): Variant<D>[] {
    const all = [...(this.#byName.get(name) ?? [])].flatMap((it) => it.deref() ?? []);
    const known = all.filter((it) => {
      if (!it.definedIn || !to || it.definedIn === to.definedIn) return true;
      return it.isDerived ? to.origin?.isWithin(it.definedIn) : it.number < to.number;
    });
    if (known.length === 0) return known;
    // A run that has ended may have put its own tool in the place of a known one.
    return all.filter((it) => known.includes(it) || (it.definedIn?.isClosed && !it.isDerived));
  }
}
