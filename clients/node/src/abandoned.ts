/**
 * The streams that this process has broken off.
 *
 * The node learns of that from a closed connection, which a retry on another one can overtake. The
 * retry would then get the items of the broken stream, and fail with it.
 */

/** How long a retry that was sent items waits before it asks again. */
export const NOTICE_MILLIS = 500;
/** Only the latest ones can be overtaken. */
const MAX_QUESTIONS = 256;

const questions = new Set<string>();

export function noteAbandoned(question: string): void {
  questions.add(question);
  const [oldest = ""] = questions;
  if (questions.size > MAX_QUESTIONS) questions.delete(oldest);
}

/** Whether this is the first call since its stream was broken off. */
export function takeAbandoned(question: string): boolean {
  return questions.delete(question);
}
