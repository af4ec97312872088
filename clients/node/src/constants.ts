/** Describes constant texts without their secrets, and without the place of the checkout. */

import { parse } from "node:path";
import { pathToFileURL } from "node:url";

const SECRET_VARIABLE = /(^|_)(KEY|APIKEY|TOKEN|SECRET|PASSWORD|PASSWD|PASS|CREDENTIALS?)$/;
const SECRET_NAME =
  /(API_?KEY|(ACCESS|SECRET|PRIVATE)_KEY|SECRET|PASSW(OR)?D|(API|ACCESS|AUTH|BEARER)_TOKEN)$/;
const KEY_SHAPE = /\b(sk-|gh[opsu]_|github_pat_|xox[abp]-|hf_|AKIA|AIza)[\w-]{16,}/g;
/** A name such as `hf_wikitext_103_train_split` lacks this, and only begins like a key. */
const LONG_RUN = /[^\W_]{16}|^AIza/;
/** A base URL of the model proxy, which is another one in each run. Its settings are in Base64. */
const PROXY = /http:\/\/[\w.-]+:\d+\/proxy\/\w+\.([\w-]{8,})\/(?:openai\/v1|\w+)\/?/g;
/** A header that was made from a key which is not set. */
const NO_KEY = /^Bearer (undefined|evalmesh-replay)?$/;
/** A shorter secret is often a common word. */
const MIN_SECRET = 8;
export const SECRET = "\0secret";

export class Texts {
  /** Whether a text had the path of the project. */
  hasRoot = false;
  readonly #root: string;
  readonly #isTaped: boolean;
  #fromEnvironment?: Map<string, string>;

  constructor(root: string, isTaped: boolean) {
    this.#isTaped = isTaped;
    this.#root = root;
  }

  /** Whether a variable holds a secret of the environment, or would if that were set. */
  isSecret(name: string, value: unknown): boolean {
    if (!SECRET_VARIABLE.test(upperSnake(name))) return false;
    if (typeof value === "string") return value === "" || this.#replaced.has(value);
    return value === undefined || value === null;
  }

  mayBeSecret(name: string, value: unknown): boolean {
    return typeof value === "string" && !/\s/.test(value) && SECRET_NAME.test(upperSnake(name));
  }

  describe(text: string): string {
    if (this.#isTaped && NO_KEY.test(text)) text = `Bearer ${SECRET}`;
    text = text.replace(PROXY, (_, it: string) => `\0proxy${this.#isTaped ? "" : upstream(it)}`);
    if (text.length >= MIN_SECRET) {
      for (const [value, replacement] of this.#replaced) {
        // A password such as "postgres" would hide the edits of a prompt.
        if (!/^\p{L}+$/u.test(value)) text = text.replaceAll(value, replacement);
      }
    }
    const isKey = (it: string) => LONG_RUN.test(it) && (this.#isTaped || /\d/.test(it));
    text = text.replace(KEY_SHAPE, (it) => (isKey(it) ? SECRET : it));
    const placeless = withoutRoot(text, this.#root);
    this.hasRoot ||= placeless !== text;
    return JSON.stringify(placeless);
  }

  /** The values of variables that stay out of keys, the longest first. */
  get #replaced(): Map<string, string> {
    if (this.#fromEnvironment) return this.#fromEnvironment;
    const found: [string, string][] = [];
    const api = process.env.EVALMESH_API_URL;
    for (const [name, value = ""] of Object.entries(process.env)) {
      if (SECRET_VARIABLE.test(name.toUpperCase()) && value.length >= MIN_SECRET) {
        // It may be a setting, such as `SORT_KEY`.
        const isSure = SECRET_NAME.test(name.toUpperCase()) || /\d/.test(value);
        if (isSure || this.#isTaped) found.push([value, SECRET]);
      } else if (api && value === api) {
        found.push([value, "\0proxy"]);
      }
    }
    return (this.#fromEnvironment = new Map(found.sort(([a], [b]) => b.length - a.length)));
  }
}

/** Replaces the path of the project, also in URLs and in JSON. */
export function withoutRoot(text: string, root: string): string {
  if (parse(root).root === root || !/[/\\]/.test(text)) return text;
  const forms = [pathToFileURL(root).pathname, JSON.stringify(root).slice(1, -1), root];
  const escaped = forms.map((it) => it.replace(/\W/g, "\\$&"));
  return text.replace(new RegExp(`(?<![\\w.-])(?:${escaped.join("|")})(?![\\w.-])`, "g"), "\0root");
}

function upperSnake(name: string): string {
  const last = name.slice(name.lastIndexOf(".") + 1);
  return last.replace(/(?<=[a-z\d])(?=[A-Z])/g, "_").toUpperCase();
}

/** The end of a base URL's settings, which begins with the upstream. */
function upstream(settings: string): string {
  const bytes = Buffer.from(settings, "base64url");
  return bytes.subarray(bytes.indexOf("://")).toString("hex");
}
