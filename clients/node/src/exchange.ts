/**
 * One call of a tool, from its lookup to its commit.
 *
 * Invariant: once the function has run, its caller gets the result, whatever becomes of the node.
 */

import { isAbsolute } from "node:path";
import { setTimeout } from "node:timers/promises";
import { types } from "node:util";

import { NOTICE_MILLIS, noteAbandoned, takeAbandoned } from "./abandoned.js";
import { Call, type Outcome, type Read, readLocally } from "./call.js";
import { type Answer, type Definition, type Options, tapeOf } from "./definition.js";
import { Delivered } from "./delivered.js";
import { type End, answerOf } from "./end.js";
import { EvalmeshError, errorOf, hasKind, messageOf, warnOnce } from "./errors.js";
import { Unresponsive } from "./liveness.js";
import { callHeader, secrets, tellSecrets } from "./models.js";
import {
  CHECKOUT,
  JAVASCRIPT,
  type Made,
  asNested,
  inherited,
  isDerivedToRun,
  isOfModule,
  isRelativeModule,
  ofModule,
  unexamined,
  variable,
  warnIfLate,
  warnOfFormer,
} from "./nested.js";
import { type Address, type Body, type Event, type Response, post, postTo } from "./node.js";
import { isUnreadable, workingDirectory } from "./paths.js";
import { Pauses, now } from "./pauses.js";
import { withPermit } from "./permits.js";
import { Question } from "./question.js";
import { Strays, forgetCause, noteOutcome, warnOfStray } from "./strays.js";
import { DOUBT, Timing, unwatched, warnOfTimer, watchTimers } from "./timeouts.js";
import { Trail } from "./trail.js";
import { type Attached, decode, encodeResult, inline } from "./values.js";
import { type Run, current, spoilOtherCopies } from "./variants.js";

/** An item of a cached stream. */
export type Found = { item: unknown } | undefined;

/** How long a caller that only waits leaves the next node to the one whose function runs. */
const HEAD_START_MILLIS = 1000;
/** How many ends of its node a lookup or a commit outlasts. One may end at every start. */
const MAX_RETRIES = 7;
const IS_GENERATOR =
  "it is a generator, whose calls come too late to get the tool's directory and tape; yield its " +
  "items instead";

function warnOfOlder(name: string, error: unknown): void {
  warnOnce(`an older answer of \`${name}\` may outlive its refresh: ${messageOf(error)}`);
}

export class Exchange {
  answer?: Answer<unknown>;
  isClosed = false;
  readonly timing = new Timing();
  readonly strays = new Strays();
  readonly pauses = new Pauses();
  readonly question: Question;
  readonly #tool: Definition;
  readonly #args: unknown[];
  readonly #dir: string;
  /** A lookup finds the relative paths of modules from here. */
  readonly #cwd = workingDirectory();
  readonly #tape?: string;
  /** The request with the key of version 0.1, while that is the one to send. */
  #former?: string;
  #parent?: Exchange;
  readonly #inherited: Options = {};
  #made?: Made;
  readonly #started = now();
  #response?: Response;
  /** The same call on the next node, made while the function still ran. */
  #resumed?: Promise<Response | undefined>;
  #claim?: { address: Address; id: string };
  /** With it, the next node goes on where the lookup has ended. */
  #ticket?: string;
  /** Whether its run may replace an answer that has expired or was retracted. */
  #renews = false;
  readonly delivered: Delivered;
  #isVolatile = false;
  #wasServed = false;
  /** Whether the claim ended during the run: the node exited, or another caller was faster. */
  #isLost = false;
  /** Whether this side has abandoned the claim, while the node is still there. */
  #hasGivenUp = false;
  /** The claim of such a refresh, kept to tell the node whether it succeeds. */
  #parked?: { claim: { address: Address; id: string }; response: Response };
  /** Why a request of this refresh had no definition of an inner tool. It may have one by now. */
  #unexamined?: string;
  hasChildren = false;
  /** The nested calls whose results the function has not been given. */
  readonly #openChildren = new Set<Exchange>();
  /** How many reads of files have not given the function their outcome. */
  #openReads = 0;
  /** Ends when the node knows of all reads so far. */
  #told: Promise<unknown> = Promise.resolve();
  #stopWatching?: () => void;
  readonly #trail = new Trail((name) => variable(name, this.#tool, this.isTaped));

  constructor(tool: Definition, args: unknown[]) {
    [this.#tool, this.#args] = [tool, args];
    this.delivered = new Delivered(tool.name);
    if (spoilOtherCopies()) {
      warnOnce(
        `the caller of \`${tool.name}\` is not cached, because it uses another copy of the ` +
          "package evalmesh; run `npm dedupe`",
      );
    }
    // Work that outlives its run belongs to the next one around that.
    let parent = current.getStore();
    const ended: Definition[] = [];
    for (; parent instanceof Exchange && parent.isClosed; parent = parent.#parent) {
      ended.push(parent.#tool);
    }
    if (parent instanceof Exchange) [this.#parent, parent.hasChildren] = [parent, true];
    this.#dir = tool.options.dir ?? (this.#parent ? this.#parent.#dir : process.cwd());
    this.#tape = (this.#parent && this.#parent.#tape) ?? tapeOf(tool.options);
    try {
      this.question = new Question(tool, args, this.#dir, this.#tape);
    } catch (error) {
      if (this.#parent) this.#parent.#isVolatile = true;
      throw error;
    }
    warnIfLate(tool, ended, { dir: this.#dir, tape: this.#tape, accept: this.accept });
    const outer = this.#parent;
    if (!outer) return;
    this.#inherited = inherited(tool.options, { ...outer.#tool.options, ...outer.#inherited });
    outer.#openChildren.add(this);
    outer.strays.noteOwnCall(tool.name);
    this.setAwaited(true);
    outer.#dependOn(this);
  }

  /** Tracks what the description of a nested tool does not show. */
  #dependOn(inner: Exchange): void {
    if (isDerivedToRun(inner.#tool)) this.#isVolatile = true;
    const { derivedDir } = inner.#tool;
    // The path of the checkout is not in this tool's key.
    if (this.question.hasCheckout(inner.question.arguments + JSON.stringify(derivedDir ?? null))) {
      this.#keepToCheckout();
    }
  }

  #keepToCheckout(): void {
    this.#trackOwn(CHECKOUT + this.#tool.name);
  }

  /** Tracks one of the client's own variables. */
  #trackOwn(name: string): void {
    const value = variable(name, this.#tool, this.isTaped);
    if (this.#trail.reads.some(([read]) => read.name === name && read.value === value)) return;
    void this.#read({ kind: "env", name, value });
  }

  get isMemoised(): boolean {
    return this.#tool.isMemoised;
  }

  get claimId(): string | undefined {
    return this.#claim?.id;
  }

  claimForRequest(): string | undefined {
    this.#wasServed = true;
    return this.claimId;
  }

  get hasInputs(): boolean {
    return this.hasChildren || this.#trail.reads.length > 0;
  }

  /** The JSON of the items so far, while they may still become the answer for other callers. */
  get sharedItems(): readonly string[] | undefined {
    return (this.#claim || this.#resumed) && !this.#isVolatile ? this.#trail.items : undefined;
  }

  isWithin(run: Run): boolean {
    return this === run || (this.#parent?.isWithin(run) ?? false);
  }

  withPermit<T>(work: () => Promise<T>): Promise<T> {
    return unwatched(() => withPermit(this.#tool.name, this.#parent, work));
  }

  close(): void {
    this.withdraw();
    if (!this.isClosed) this.#stopWatching?.();
    this.isClosed = true;
    this.strays.clear();
    this.pauses.stop();
    if (this.#parent && !this.answer?.id) this.#parent.#isVolatile = true;
    if (this.#parent) this.#parent.#openChildren.delete(this);
    if (this.#parent && [...this.#tool.variables].some(isRelativeModule)) {
      this.#parent.#noteRelativeModule(this.#cwd);
    }
    this.setAwaited(false);
    this.#parent?.timing.noteCall(this.answer?.origin, now() - this.#started);
    if (this.#parent && this.#made) this.#parent.#trail.calls.push(this.#made);
    // A variant keeps the run that has defined it, perhaps for long.
    if (this.#trail.calls.splice(0).length > 0) this.#isVolatile = true;
  }

  /** Returns a cached item. Without one, `answer` is set, or else the function must run. */
  async lookUp(): Promise<Found> {
    let found: Found;
    try {
      found = await this.#lookUp(MAX_RETRIES);
    } catch (error) {
      const former = hasKind(error, "missing") ? await this.#lookUpFormer() : undefined;
      if (former || this.answer) return former;
      if (hasKind(error, "missing")) this.#checkNested();
      throw error;
    }
    if (this.#claim && ["normal", "read-only"].includes(this.question.policy ?? "normal")) {
      found = await this.#lookUpFormer();
    }
    if (!found && !this.answer) this.#checkNested();
    // The node must know before the first item, which it would pass on to others.
    if (this.question.isUnrecordedRefresh) this.noteVolatile();
    if (this.#claim && !this.#former) await this.#retractReplacedFormer();
    if (this.#claim && this.#isPaid) this.#response?.onBroken(() => this.#resume());
    return found;
  }

  /** A tape takes a tool that cannot be examined for another one, whose entries it keeps. */
  #checkNested(): void {
    const why = this.#unexamined ?? unexamined(this.#tool, this.isTaped);
    if (!why) return;
    if (this.isMemoised && this.#isRefresh && this.isTaped) throw new EvalmeshError("node", why);
    warnOnce(why);
  }

  /**
   * The node replaces only the answer under the present key. That of version 0.1 goes before the
   * run, while the inputs are those of the lookup.
   */
  async #retractReplacedFormer(): Promise<void> {
    const isNormal = (this.question.policy ?? "normal") === "normal";
    const mayRenew = isNormal && this.#tool.options.maxAge !== undefined;
    try {
      if (this.#isRefresh || (mayRenew && (await this.#hasFormer()))) {
        await this.#forgetFormer("write-only");
      }
    } catch (error) {
      warnOfOlder(this.#tool.name, error);
    } finally {
      this.#former = undefined;
    }
  }

  /** Whether the key of version 0.1 has an answer of any age. */
  async #hasFormer(): Promise<boolean> {
    this.#former = this.question.former({ policy: "replay", max_age: undefined });
    if (!this.#former) return false;
    const response = await post("/v1/calls", this.#body());
    const { name, data } = await response.event().finally(() => {
      response.close();
    });
    if (name !== "env") return name !== "error";
    (data as { names: string[] }).names.forEach((it) => this.#tool.variables.add(it));
    return this.#hasFormer();
  }

  /** Like `lookUp`, with the key of version 0.1. A miss keeps the claim. */
  async #lookUpFormer(): Promise<Found> {
    const request = this.#former ? undefined : this.question.former();
    if (!request || this.delivered.items.length > 0) return undefined;
    const response = this.#response;
    const claim = this.#claim;
    this.#former = request;
    this.#response = this.#claim = undefined;

    let found: Found;
    try {
      found = await this.#lookUp(MAX_RETRIES);
    } catch (error) {
      if (!hasKind(error, "missing")) throw error;
    } finally {
      if (!found && !this.answer) {
        this.#hangUp();
        this.#former = undefined;
        this.#response = response;
        this.#claim = claim;
      }
    }
    if (!this.#former) return undefined;

    response?.close();
    if (this.#parent) {
      this.#parent.#isVolatile = true;
      if (this.#parent.#claim) warnOfFormer(this.#tool, this.#parent.#tool);
    }
    return found;
  }

  async #lookUp(retries: number): Promise<Found> {
    let event: Event;
    try {
      const isFirstEvent = this.#tool.isStream && !this.#response;
      const isRetry = isFirstEvent && takeAbandoned(this.question.withoutPolicy);
      event = await this.#event();
      if (isRetry && event.name === "item") {
        this.#hangUp();
        this.delivered.rewind();
        await setTimeout(NOTICE_MILLIS);
        event = await this.#event();
      }
    } catch (error) {
      const wasConnected = this.#response !== undefined;
      this.#hangUp();
      const mayRun = this.question.policy !== "replay" && this.question.policy !== "once";
      if (mayRun && (hasKind(error, "too_large") || /recursion limit/.test(messageOf(error)))) {
        const why = messageOf(error);
        warnOnce(`\`${this.#tool.name}\` is not cached, since its call is too large: ${why}`);
        return undefined;
      }
      if (!hasKind(error, "unavailable")) throw error;
      this.delivered.rewind();
      if (retries > 0 && wasConnected && !(error instanceof Unresponsive)) {
        if (this.#isPaid) await setTimeout(HEAD_START_MILLIS);
        return this.#lookUp(retries - 1);
      }
      if (!mayRun) {
        const message = `cannot replay \`${this.#tool.name}\`: ${messageOf(error)}`;
        throw new EvalmeshError("unavailable", message);
      }
      warnOnce(`evalmesh has no node, so tools run without a cache: ${messageOf(error)}`);
      return undefined;
    }
    if (event.name === "end") this.answer = answerOf(this.#tool.name, event.data as End);
    if (event.name !== "item") return undefined;
    this.delivered.items.push(event.data);
    return { item: decode(event.data) };
  }

  /** Calls the function. */
  start(): unknown {
    this.#ifRecorded(() => {
      this.question.checkArguments();
      this.question.checkCode();
    });
    if (this.#claim && this.isMemoised) {
      this.#stopWatching = watchTimers(this.timing);
      this.pauses.start();
    }
    const call = new Call((read) => this.#read(read));
    const result = this.running(() => {
      const returned = this.#tool.function.call(undefined, call, ...this.#args);
      // A lazy promise, such as a query builder, does its work where it is first awaited.
      // And a shared one must settle a promise of this run; see `Strays`.
      return this.#tool.isStream ? returned : new Promise((resolve) => resolve(returned));
    });
    this.#ifRecorded(() => this.question.acceptArguments());
    return result;
  }

  /** Makes this call the parent of the tools that `work` calls. */
  running<T>(work: () => T): T {
    forgetCause();
    return current.run(this, work);
  }

  /** What tells the proxy of this call, its sample and its refresh. */
  modelHeaders(): [string, string][] {
    const { sample } = this.#tool.options;
    const headers: [string, string][] = [];
    if (sample || this.#tool.isMemoised) {
      headers.push(callHeader(this.#tool.name, this.question.arguments, sample ?? 0));
    } else if (this.#parent) {
      return this.#parent.modelHeaders();
    }
    const refresh = headers.length > 0 ? `${process.pid}.${this.#started}` : "1";
    if (this.#isRefresh || this.#renews) headers.push(["x-evalmesh-refresh", refresh]);
    const claim = this.claimForRequest();
    if (claim) headers.push(["x-evalmesh-claim", claim]);
    return headers;
  }

  /** Records an item. Returns a function that makes a copy of it as it is now. */
  async emit(item: unknown): Promise<() => unknown> {
    const encoded = this.#encode(item);
    if (!encoded) return () => item;
    const { json } = inline(encoded);
    this.#trail.items.push(json);
    // The inputs of an item decide who may see it.
    await this.#told;
    await this.#tell("items", `{"items":[${json}]}`);
    return () => decode(JSON.parse(json));
  }

  /** The consumer of the stream has passed a value to `next`. */
  noteInput(): void {
    if (this.#claim || this.#isLost) this.#giveUp("a value was sent to it");
  }

  /** Lets the function go on unrecorded, so that nobody waits for it. */
  withdraw(): void {
    void this.#resumed?.then((response) => response?.close());
    this.#resumed = undefined;
    this.#hangUp();
    this.#isLost = false;
    this.#parked?.response.close();
    this.#parked = undefined;
  }

  /** Records the result. If another caller was faster, its result counts. */
  async commit(value: unknown): Promise<Answer<unknown>> {
    // A function without a result gives `null` in other languages, and so on a hit.
    const answer = await this.#answerWith(this.#tool.isShared ? (value ?? null) : value);
    // The node takes an abandoned refresh for a failed one, and keeps the old answer. So it ends as
    // a volatile one, if it can.
    if (this.#parked) {
      ({ claim: this.#claim, response: this.#response } = this.#parked);
      this.#parked = undefined;
      this.#isVolatile = true;
      this.#hasGivenUp = !(await this.#commit(encodeResult(null)).catch(() => undefined));
    }
    // A node of version 0.1, which gives no tickets, keeps the answer after that too.
    const isUnrecorded = this.#hasGivenUp || (this.#isVolatile && !this.#ticket);
    if (this.isMemoised && this.#isRefresh && isUnrecorded) {
      await this.#forget().catch((error: unknown) => {
        warnOfOlder(this.#tool.name, error);
      });
    }
    return answer;
  }

  async #answerWith(value: unknown): Promise<Answer<unknown>> {
    this.answer = { value, origin: "computed", id: null };
    this.#checkTiming();
    this.#checkStrays();
    this.#ifRecorded(() => {
      this.question.checkArguments();
      this.question.checkCode();
    });
    const { name, isStream, isTracked } = this.#tool;
    const result = this.#encode(value);
    if (!result) return this.answer;
    this.#checkModules();
    const hasInputs = this.#trail.reads.some(([read]) => !isOfModule(read.name));
    if (isTracked && !hasInputs && !this.hasChildren) {
      if (this.#trail.reads.length > 0) this.#isVolatile = true;
      warnOnce(
        `the tool \`${name}\` is not cached, because it reads nothing through its \`Call\`; add ` +
          "`pure: true` or `observed: true`",
      );
    }
    try {
      const end = await this.#record(result);
      if (end?.not_taped) warnOnce(`a call of \`${name}\` is not on the tape: ${end.not_taped}`);
      if (end?.origin === "computed" && !this.#isLost) {
        this.answer.id = end.id;
      } else if (end && !isStream) {
        this.answer = answerOf(name, end);
      } else if (end && this.#trail.isSameAs(this.delivered.others, end, result)) {
        this.answer.id = end.id;
      } else if (end && this.delivered.others) {
        warnOnce(`the items of \`${name}\` are not cached: another run was recorded first`);
      }
    } catch (error) {
      this.#giveUp(error);
    }
    return this.answer;
  }

  async forget(): Promise<boolean> {
    this.question.checkReach();
    if (this.#parent?.isMemoised) {
      warnOnce(`a tool that forgets an answer of \`${this.#tool.name}\` is not cached`);
    }
    for (let run = this.#parent; run; run = run.#parent) {
      if (run.question.withoutPolicy === this.question.withoutPolicy) run.withdraw();
    }
    this.#parent = undefined;
    const hasForgotten = await this.#forget();
    return (await this.#forgetFormer("replay")) || hasForgotten;
  }

  /** With `write-only` the answer counts as replaced, which holds on other members too. */
  async #forgetFormer(policy: string): Promise<boolean> {
    this.#former = this.question.former({ policy });
    return this.#former !== undefined && (await this.#forget());
  }

  async #forget(): Promise<boolean> {
    const response = await post("/v1/forget", this.#body());
    const { env, forgotten } = (await response.json()) as { env?: string[]; forgotten: boolean };
    env?.forEach((name) => this.#tool.variables.add(name));
    return env ? this.#forget() : forgotten;
  }

  /** Whether others may wait for this call, and would otherwise pay themselves. */
  get #isPaid(): boolean {
    return this.#tool.isObserved;
  }

  get #isRefresh(): boolean {
    return this.question.policy === "write-only";
  }

  get isTaped(): boolean {
    return this.#tape !== undefined;
  }

  /** Claims the call from the next node, so that those who wait for it go on waiting. */
  #resume(): void {
    if (this.answer || !(this.#claim || this.#isLost)) return;
    this.#resumed = post("/v1/calls", this.#body(true)).catch(() => undefined);
    void this.#resumed.then((response) => response?.onBroken(() => this.#resume()));
  }

  /** Abandons the claim, if there is one. */
  #hangUp(): void {
    if (this.#claim && this.#trail.items.length > 0) noteAbandoned(this.question.withoutPolicy);
    this.#response?.close();
    this.#response = this.#claim = undefined;
  }

  #giveUp(reason: unknown): void {
    this.#hasGivenUp = !hasKind(reason, "unavailable");
    const [claim, response] = [this.#claim, this.#response];
    if (this.#hasGivenUp && this.isMemoised && this.#isRefresh && claim && response) {
      this.#parked = { claim, response };
      this.#claim = this.#response = undefined;
      this.#isLost = false;
    } else if (!this.#parked) {
      this.withdraw();
    }
    warnOnce(`the result of \`${this.#tool.name}\` is not cached: ${messageOf(reason)}`);
  }

  /** A result or item, if it is to be recorded. */
  #encode(value: unknown): Attached | undefined {
    return this.#ifRecorded(() => {
      if (types.isGeneratorObject(value)) throw new TypeError(IS_GENERATOR);
      const result = encodeResult(value);
      this.question.checkResult(result.json);
      // For a tool that is not cached, the variable would pass for an input.
      const isCached = !this.#tool.isTracked || this.#trail.reads.length > 0 || this.hasChildren;
      if (isCached && this.question.hasRepository(result)) this.#keepToCheckout();
      if (this.#tool.isShared && !result.isPortable) this.#trackOwn(JAVASCRIPT);
      return result;
    });
  }

  /** Does work that only recording needs. If it throws, the call is not recorded. */
  #ifRecorded<T>(work: () => T): T | undefined {
    try {
      return this.#claim || this.#isLost ? work() : undefined;
    } catch (error) {
      this.#giveUp(error);
      return undefined;
    }
  }

  #body(isResumed = false): Attached {
    const tool = this.#tool;
    const isTaped = this.isTaped;
    const variables = [...tool.variables].map((it) => [it, variable(it, tool, isTaped)] as const);
    if (this.#isRefresh) this.#unexamined ??= unexamined(tool, isTaped);
    // A nested call that misses under replay would keep the outer one from being cached.
    const outer = isResumed || this.#former ? undefined : this.#parent;
    const parent = outer && outer.#claim?.id;
    const isNested = outer && (parent !== undefined || outer.#isLost);
    const nested = isNested ? asNested(tool, outer.#tool, outer, outer.isTaped) : {};
    const own = { "=copy": tool.copy, "=resumed": isResumed ? "yes" : undefined };
    const told = {
      "=secrets": secrets(this.#tape, this.question.named),
      "=parameters": this.question.parameters,
      "=former": this.question.formerKey,
      // The miss of a former key is not another one of the run.
      "=probe": this.#former && "yes",
    };
    const mayRepeat = this.#parent && (!this.#isRefresh || this.#parent.#isRefresh);
    const waited = String(Math.floor(now() - this.#started));
    const mayJoin = tool.isStream && !isResumed && this.#trail.items.length === 0;
    const had = mayJoin ? String(this.delivered.items.length) : undefined;
    const repeated = { "=digest": mayRepeat ? "yes" : undefined, "=waited": waited, "=items": had };
    const env = { ...Object.fromEntries(variables), ...nested, ...own, ...told, ...repeated };
    const started = this.#started;
    const { attachments } = this.question;
    if (outer?.isMemoised) {
      this.#made = { request: this.question.replayed, attachments, env, started };
    }
    const all = {
      ...env,
      "=ticket": this.#former ? undefined : this.#ticket,
      "=within": parent || this.#former ? undefined : this.#enclosingTickets(),
      "=recording": this.question.isRecording ? "yes" : undefined,
    };
    // The node passes settings on only from a caller that has its claim.
    const rest = JSON.stringify({ env: all, ...(parent ? { parent } : this.#inherited) });
    return { json: `{${this.#former ?? this.question.request},${rest.slice(1)}`, attachments };
  }

  /** Those of the runs that claim their calls again, and so must not be waited for. */
  #enclosingTickets(): string | undefined {
    const tickets = [];
    for (let run = this.#parent; run; run = run.#parent) {
      if (run.#ticket && run.#isPaid && !run.isClosed) tickets.unshift(run.#ticket);
    }
    return tickets.join() || undefined;
  }

  /** A node does not know which calls enclose each other above a claim that was lost. */
  #checkForCircle(): void {
    let isUnknown = false;
    for (let run = this.#parent; run && this.isMemoised; run = run.#parent) {
      isUnknown ||= run.#isLost;
      if (isUnknown && !run.isClosed && run.question.isSameAs(this.question)) {
        throw new EvalmeshError("node", `\`${this.#tool.name}\` is called in a circle`);
      }
    }
  }

  async #open(): Promise<Response> {
    // After its run, an ordinary call would wait for resumed ones, and a peer would pay meanwhile.
    if (this.answer && this.#isPaid) return post("/v1/calls", this.#body(true));
    this.#checkForCircle();
    const parent = this.#parent;
    const claim = parent && parent.#claim;
    try {
      return await post("/v1/calls", this.#body());
    } catch (error) {
      if (!hasKind(error, "not_found") || !claim) throw error;
      // The node no longer has the claim of the enclosing call.
      if (parent.#claim === claim) {
        parent.#claim = undefined;
        parent.#isLost = true;
      }
      return this.#open();
    }
  }

  /** The next `item`, `claim` or `end`. Sends the request first, if necessary. */
  async #event(): Promise<Event> {
    for (;;) {
      const response = (this.#response ??= await this.#open());
      const { name, data } = await response.event();
      if (["end", "env", "error"].includes(name)) {
        await response.drain();
        this.#claim = undefined;
        this.#hangUp();
      }
      if (name === "error") throw errorOf(data);
      if (this.delivered.skips(name, data)) continue;
      if (name === "env") {
        (data as { names: string[] }).names.forEach((it) => this.#tool.variables.add(it));
      } else if (name === "claim") {
        const { claim, ticket, renews } = data as { claim: string; ticket?: string; renews?: true };
        this.#renews = renews ?? false;
        this.#claim = { address: response.address, id: claim };
        this.#ticket ??= ticket;
        this.question.noteClaim();
      } else if (name === "end" && this.#made) {
        this.#made.digest = (data as End).digest;
      }
      if (["item", "claim", "end"].includes(name)) return { name, data };
    }
  }

  /** Skips items. Returns nothing for a claim. */
  async #end(): Promise<End | undefined> {
    for (;;) {
      const { name, data } = await this.#event();
      if (name !== "item") return name === "end" ? (data as End) : undefined;
    }
  }

  #read(read: Read): Promise<Outcome> {
    if (read.kind === "volatile") this.#isVolatile = true;
    // Nobody waits for the other kinds.
    const count = read.path === undefined ? 0 : 1;
    this.#openReads += count;
    if (count > 0) this.timing.beginWait(read);
    if (this.question.mayBeOfCheckout(read.path)) this.#keepToCheckout();
    const outcome = this.#track(read).finally(() => {
      this.#openReads -= count;
      this.timing.endWait(read);
    });
    this.#trail.reads.push([read, outcome]);
    this.#told = this.#told.then(() => outcome).catch(() => undefined);
    return outcome;
  }

  noteVolatile(): void {
    void this.#read({ kind: "volatile" });
  }

  /** The caller of a stream waits only when it has asked for an item. */
  setAwaited(isAwaited: boolean): void {
    if (isAwaited) return this.#parent?.timing.beginCall(this);
    this.#parent?.timing.endWait(this);
    noteOutcome(this.#tool.name, this.#parent, this.answer?.value);
  }

  /** Keeps a result from being cached that may have been made without a call or a read. */
  #checkTiming(): void {
    const hasDropped = this.#openChildren.size > 0 || this.#openReads > 0 || this.timing.isCalling;
    if (!this.#stopWatching || !(hasDropped || this.timing.mayHaveTimedOut)) return;
    // A tool that only sleeps is cached by its next run, which has hits. A tape may have no next.
    const isForReplay = this.isTaped && !hasDropped && !this.timing.hasTimedOut;
    if (!hasDropped && !this.#isVolatile) warnOfTimer(this.#tool.name, isForReplay);
    if (isForReplay) return this.#trackOwn(DOUBT);
    this.#isVolatile = true;
    void this.#read({ kind: "timeout" });
  }

  #checkStrays(): void {
    const inner = this.strays.suspect(() => this.#tool.identity.namedTools());
    if (inner === undefined || !this.#stopWatching) return;
    warnOfStray(this.#tool.name, inner, this.isTaped);
    if (this.isTaped) this.#trackOwn(DOUBT);
    else this.#isVolatile = true;
  }

  get accept(): string | undefined {
    return this.#tool.options.accept ?? this.#parent?.accept;
  }

  noteModule(path: string): void {
    if (!isAbsolute(path)) this.#noteRelativeModule(workingDirectory());
    if (!this.isMemoised) return;
    // The node may be another user, who can read it.
    if (isUnreadable(path)) this.#leaveUncached(`this process cannot read its module ${path}`);
    for (const name of ofModule(path, this.#tool)) this.#trackOwn(name);
  }

  /** The lookup of a run that began in another directory would hash another file. */
  #noteRelativeModule(directory: string | undefined): void {
    if (this.#parent) this.#parent.#noteRelativeModule(directory);
    if (this.#cwd === directory || !this.isMemoised || this.isClosed) return;
    this.#leaveUncached("it changes its directory and runs a module by a relative path");
  }

  #leaveUncached(why: string): void {
    this.noteVolatile();
    warnOnce(`this result of \`${this.#tool.name}\` is not cached, because ${why}`);
  }

  get nearestOpen(): Run | undefined {
    return this.isClosed ? this.#parent?.nearestOpen : this;
  }

  /** The node has read them later than this side. It records nothing if a value differs. */
  #checkModules(): void {
    for (const name of new Set(this.#trail.reads.map(([read]) => read.name))) {
      if (name && isOfModule(name)) this.#trackOwn(name);
    }
  }

  async #track(read: Read): Promise<Outcome> {
    if (read.name !== undefined) this.#tool.variables.add(read.name);
    const outcome = await this.#tell("read", JSON.stringify(read));
    if (outcome) return outcome;
    return read.path === undefined ? { value: null } : readLocally(this.#dir, read.kind, read.path);
  }

  /** Sends a request for the claim. Returns nothing if there is no claim any more. */
  async #tell(what: string, body: Body): Promise<Outcome | undefined> {
    if (!this.#claim) return undefined;
    try {
      const { address, id } = this.#claim;
      return (await (await postTo(address, `/v1/claims/${id}/${what}`, body)).json()) as Outcome;
    } catch (error) {
      const isGone = hasKind(error, "not_found", "unauthorized", "unavailable");
      if (isGone && !(error instanceof Unresponsive)) {
        this.#claim = undefined;
        this.#isLost = !this.#parked;
      } else {
        this.#giveUp(error);
      }
      return undefined;
    }
  }

  /** Tries a new node if the first one is lost. */
  async #record(result: Attached): Promise<End | undefined> {
    // The function does not wait for all of them.
    for (const [, outcome] of this.#trail.reads) await outcome;
    const wasVolatile = this.#isVolatile;
    for (let retries = 0; ; retries++) {
      try {
        return await (retries === 0 ? this.#commit(result) : this.#recordOnNextNode(result));
      } catch (error) {
        const hasEnded = hasKind(error, "unavailable") && !(error instanceof Unresponsive);
        if (!hasEnded || !this.#response || retries === MAX_RETRIES) throw error;
      }
      this.#hangUp();
      if (retries > 0) this.#isVolatile = wasVolatile;
    }
  }

  async #recordOnNextNode(result: Attached): Promise<End | undefined> {
    // A tape has no producers.
    if (this.#wasServed && this.isMemoised && !this.isTaped) {
      const why = "its node has ended, and only that knew whose answers its calls have got";
      warnOnce(`the result of \`${this.#tool.name}\` is not cached: ${why}`);
      this.#isVolatile = true;
    }
    const wasVolatile = this.#isVolatile;
    const end = await this.#askNextNode(result);
    this.#isLost = !this.#claim;
    if (this.#isLost) return end;
    const track = (read: Read) => this.#tell("read", JSON.stringify(read));
    if (!(await this.#trail.repeatReads(track))) this.#isVolatile = true;
    if (this.#claim && !this.#isVolatile && !(await this.#trail.repeatCalls(this.#claim))) {
      this.#isVolatile = true;
    }
    // For a tape, the node says so.
    const isRefresh = this.isMemoised && this.#isRefresh && !this.isTaped;
    if (isRefresh && this.#claim && this.#isVolatile && !wasVolatile) {
      const why = "its node has ended, and an input or a nested answer has changed during the run";
      warnOnce(`the result of \`${this.#tool.name}\` is not cached: ${why}`);
    }
    for (const item of this.#trail.items) await this.#tell("items", `{"items":[${item}]}`);
    return this.#commit(result);
  }

  /** Gets a claim, or else returns an answer if that can stand for this run. */
  async #askNextNode(result: Attached): Promise<End | undefined> {
    [this.#response, this.#resumed] = [await this.#resumed, undefined];
    // A hit during the run may be for other files, or retracted by now.
    if (this.#response && !(await this.#end())) return undefined;
    this.delivered.others = [];
    const end = await this.#end();
    if (!end || this.#isVolatile) return undefined;
    if (!(await this.#trail.hasPresentInputs(this.#dir))) return undefined;
    if (this.#trail.isSameAs(this.delivered.others, end, result)) return end;
    if (!(await this.#trail.repeatCalls())) return undefined;
    // Only observations can differ for the same inputs.
    return this.#tool.isObserved ? end : undefined;
  }

  async #commit(result: Attached): Promise<End | undefined> {
    if (this.#claim && this.isTaped) await tellSecrets(this.#claim.address, this.#tape);
    if (this.#isVolatile) await this.#tell("read", '{"kind":"volatile"}');
    const json = `{"value":${result.json}}`;
    await this.#tell(`commit?${this.pauses.query()}`, { ...result, json });
    return this.#response && this.#end();
  }
}
