/** The event with which the node ends a call. */

import type { Answer } from "./definition.js";
import { EvalmeshError } from "./errors.js";
import { decode } from "./values.js";

export interface End {
  value?: unknown;
  failure?: unknown;
  origin: string;
  id: string | null;
  not_taped?: string;
  digest?: string;
}

export function answerOf(tool: string, { value, failure, origin, id }: End): Answer<unknown> {
  if (failure === undefined) return { value: decode(value), origin, id };
  throw new EvalmeshError("failure", `\`${tool}\` has a cached error: ${JSON.stringify(failure)}`);
}
