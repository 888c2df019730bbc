// Lists the instances of the relay, and the shards of its set.

import { find, patch } from "./dom.js";
import { tonedRow } from "./render.js";

/** @import { Instance, Page } from "./types.js" */

/** @param {Page} page */
export function displayInstances({ instances, shard, shards }) {
  find("#instances").hidden = !instances.length;
  patch(find("#instances ul"), instances.map((instance) => tonedRow(toneOf(instance), instance.description)));

  const indexes = shards && shards.of > 1 ? [...Array(shards.of).keys()] : [];
  find("#shards").hidden = !indexes.length;
  patch(find("#shards ul"), indexes.map((index) => {
    const isStopped = shards?.inactive.includes(index);
    return tonedRow(isStopped ? "bad" : "good", `Shard ${index}: ${isStopped ? "stopped" : "running"}${index === shard ? " (this shard)" : ""}`);
  }));
}

/** @param {Instance} instance */
function toneOf({ state, is_worse: isWorse, has_same_config: hasSameConfig }) {
  if (state === "halted") return "bad";
  const isHealthy = ["streaming", "standby"].includes(state) && !isWorse && hasSameConfig !== false;
  return isHealthy ? "good" : "warning";
}
