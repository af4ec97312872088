/** The worker thread of `runSync` and `mapSync`. */

import { workerData } from "node:worker_threads";

import { serve } from "./blocking.js";

serve(workerData as Parameters<typeof serve>[0]);
