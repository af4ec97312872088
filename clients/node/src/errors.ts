/** The node refused or failed a request, or cannot be reached. */
export class EvalmeshError extends Error {
  override name = "EvalmeshError";

  /** @param kind The API's name for the reason, such as `missing`; or `unavailable`. */
  constructor(
    readonly kind: string,
    message: string,
  ) {
    super(message);
  }
}

/** A program did not run to its end. `stdout` and `stderr` are what it had written by then. */
export class ProgramError extends EvalmeshError {
  stdout: Uint8Array = Buffer.alloc(0);
  stderr: Uint8Array = Buffer.alloc(0);
}

/** The program was stopped at a `limit`, such as `timeout`, `cpu`, `memory` or `output`. */
export class LimitExceeded extends ProgramError {
  limit = "";
}

/** The program crashed, as it would on every machine. */
export class Trap extends ProgramError {}

/** The node that was to run the program has ended, or cannot be reached. */
export class NodeLost extends ProgramError {}

interface ErrorData {
  kind: string;
  message: string;
  cause?: string;
  limit?: string;
}

export function errorOf(data: unknown): EvalmeshError {
  const { kind, message, cause, limit } = data as ErrorData;
  if (cause === "limit") return Object.assign(new LimitExceeded(kind, message), { limit });
  return new (cause === "lost" ? NodeLost : EvalmeshError)(kind, message);
}

export function hasKind(error: unknown, ...kinds: string[]): boolean {
  return error instanceof EvalmeshError && kinds.includes(error.kind);
}

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

const warned = new Set<string>();
let collected: string[] | undefined;

export function warnOnce(message: string): void {
  if (warned.has(message)) return;
  warned.add(message);
  if (collected) collected.push(message);
  else process.emitWarning(message, "EvalmeshWarning");
}

/** From now on, this thread's warnings are added to the returned list, and are not shown. */
export function collectWarnings(): string[] {
  return (collected = []);
}
