/**
 * What V8 knows of a function and the language does not show: its file, and what it has captured.
 *
 * The session is inside this thread and opens no port. It is made on first use.
 */

import type { Debugger, Runtime, Session } from "node:inspector";
import { createRequire } from "node:module";
import { runInThisContext } from "node:vm";

export interface Scope {
  /** For example `Closure (main)`, `Block` or `Module`. */
  description: string;
  /** A copy of the variables that some function has captured. */
  object: Record<string, unknown>;
}

/** The value of a `const`, `let` or `class` whose declaration has not run yet. */
export const UNINITIALIZED = Symbol("uninitialized");

/** Reading `object` directly throws for a variable that is {@link UNINITIALIZED}. */
export function valueIn(scope: Scope | undefined, name: string): unknown {
  try {
    return scope?.object[name];
  } catch {
    return UNINITIALIZED;
  }
}

export function valuesIn(scope: Scope): unknown[] {
  return Object.keys(scope.object).map((name) => valueIn(scope, name));
}

export interface Internals {
  /** The id of the script. Native and bound functions have none. */
  script?: string;
  /** From the innermost to the outermost, without the global object. */
  scopes: Scope[];
  /** The private static fields of a class. Some versions also list its private methods. */
  fields: [string, unknown][];
  /** What a bound function or a proxy calls, and then its receiver and arguments, or handler. */
  parts: unknown[];
}

interface Properties {
  internalProperties?: Runtime.InternalPropertyDescriptor[];
  privateProperties?: Runtime.InternalPropertyDescriptor[];
}

const GROUP = "evalmesh";
const PARTS = ["[[TargetFunction]]", "[[BoundThis]]", "[[BoundArgs]]", "[[Target]]", "[[Handler]]"];

export class Inspector {
  static #shared?: Inspector | null;
  readonly #session: Session;
  /** Carries values between this program and the session, which knows objects only by ids. */
  readonly #box: unknown[] = [];
  readonly #boxId?: string;
  readonly #urls = new Map<string, string>();

  /** Returns nothing if the runtime has no inspector, or forbids its use. */
  static shared(): Inspector | undefined {
    try {
      if (Inspector.#shared === undefined) Inspector.#shared = new Inspector();
    } catch {
      Inspector.#shared = null;
    }
    return Inspector.#shared ?? undefined;
  }

  private constructor() {
    // An `import` would fail where Node is built without the module.
    const module = createRequire(process.execPath)("node:inspector") as { Session: typeof Session };
    this.#session = new module.Session();
    this.#session.connect();
    this.#session.on("Debugger.scriptParsed", ({ params }) => this.#noteScript(params));

    // Under Jest, `globalThis` is not the object that the session sees.
    const main = runInThisContext("globalThis") as { evalmeshBox?: unknown };
    main.evalmeshBox = this.#box;
    try {
      this.#boxId = this.#idOf("Runtime.evaluate", { expression: "evalmeshBox" });
    } finally {
      delete main.evalmeshBox;
    }
    const { scopes } = this.internals(() => main);
    if (!scopes.some((it) => valuesIn(it).includes(main))) {
      throw new Error("the inspector shows no scopes");
    }
  }

  internals(of: object): Internals {
    this.#box[0] = of;
    try {
      const objectId = this.#callOnBox("function () { return this.pop(); }");
      const found = this.#post<Properties>("Runtime.getProperties", {
        objectId,
        ownProperties: true,
      });
      const internal = new Map(found.internalProperties?.map((it) => [it.name, it.value]));
      const location = internal.get("[[FunctionLocation]]")?.value as Debugger.Location | undefined;
      const scopes = (this.#take(internal.get("[[Scopes]]")) ?? []) as Scope[];
      return {
        script: location?.scriptId,
        scopes: Array.from(scopes).filter((it) => it.description !== "Global"),
        fields: (found.privateProperties ?? [])
          .filter((it) => it.value)
          .map((it) => [it.name, this.#take(it.value)]),
        parts: PARTS.filter((it) => internal.has(it)).map((it) => this.#take(internal.get(it))),
      };
    } finally {
      this.#post("Runtime.releaseObjectGroup", { objectGroup: GROUP });
    }
  }

  /** The URL or path of a script. It is empty for generated code. */
  url(script: string): string {
    if (!this.#urls.has(script)) {
      this.#urls.set(script, "");
      // This lists all scripts. If it stayed on, `debugger` statements would pause the program.
      this.#post("Debugger.enable");
      this.#post("Debugger.disable");
    }
    return this.#urls.get(script) ?? "";
  }

  /** Those of the scripts that were loaded when `url` last met a new one. */
  get urls(): ReadonlyMap<string, string> {
    return this.#urls;
  }

  #noteScript({ scriptId, url }: Debugger.ScriptParsedEventDataType): void {
    if (url) this.#urls.set(scriptId, url);
  }

  #take(remote: Runtime.RemoteObject | undefined): unknown {
    if (!remote) return undefined;
    const { objectId, unserializableValue } = remote;
    const argument = { objectId, unserializableValue, value: remote.value as unknown };
    this.#callOnBox("function (value) { this[0] = value; }", argument);
    return this.#box.pop();
  }

  #callOnBox(functionDeclaration: string, ...given: Runtime.CallArgument[]): string | undefined {
    const call = { objectId: this.#boxId, functionDeclaration, arguments: given };
    return this.#idOf("Runtime.callFunctionOn", { ...call, objectGroup: GROUP });
  }

  #idOf(method: string, parameters: object): string | undefined {
    return this.#post<{ result: Runtime.RemoteObject }>(method, parameters).result.objectId;
  }

  /** A session in the same thread answers at once. */
  #post<T>(method: string, parameters?: object): T {
    let reply: { error: Error | null; result?: object } | undefined;
    this.#session.post(method, parameters, (error, result) => (reply = { error, result }));
    if (!reply || reply.error) throw reply?.error ?? new Error(`${method} has no reply`);
    return reply.result as T;
  }
}
