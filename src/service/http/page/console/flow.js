// Draws the path of events from the tables through the routes to the sinks, with the rate and the backlog of each.

import { find, make, rate } from "../dom.js";
import { pauseButton } from "./pause.js";
import { dateAndTime, patch, sum } from "./render.js";
import { sinkState, waitingCount } from "./summary.js";

/** @import { Page, PathTraffic, Topology } from "./types.js" */

/** @type {Record<string, string>} */
const SINK_KINDS = {
  kafka: "Kafka", rabbitmq: "RabbitMQ", http: "HTTP", nats: "NATS", "aws_sqs": "SQS", "aws.sns": "SNS", stdout: "standard output",
};

/** @param {Page} page */
export function displayFlow(page) {
  const { database, tables, routes, sinks } = page.topology;
  const paths = page.traffic.flatMap((row) => row.paths);

  const tableNames = new Set([...tables, ...paths.map((path) => path.table)]);
  const tableCards = [...tableNames].map((table) => {
    const ownPaths = paths.filter((path) => path.table === table);
    return make("li", {}, make("b", {}, table), pathFigures(ownPaths, page));
  });
  const routeCards = routes.map(({ conditions, sink }, index) => {
    const selection = conditions.join(" and ") || (index ? "all other events" : "all events");
    if (sink === null) return make("li", {}, `${index + 1}. ${selection} → dropped`);
    const ownPaths = paths.filter((path) => path.route === index);
    return make("li", {}, `${index + 1}. ${selection} → `, make("b", {}, sink), pathFigures(ownPaths, page));
  });

  patch(find("#database"), [new Text(database ? `in ${database}` : "")]);
  patch(find("#flow-tables"), tableCards);
  patch(find("#flow-routes"), routeCards);
  patch(find("#flow-sinks"), sinks.map((sink) => sinkCard(sink, page)));
}

/**
 * Adds up `paths`. Returns null while the relay measures no traffic, because zeros would then be wrong.
 * @param {PathTraffic[]} paths
 * @param {Page} page
 */
function pathFigures(paths, page) {
  if (!page.traffic.length) return null;
  const eventsPerSecond = sum(paths.map((path) => path.rate));
  const queued = sum(paths.map((path) => path.queued));
  return make("p", { class: "note" }, `${rate(eventsPerSecond)} · ${waitingCount(queued, page)} queued`);
}

/**
 * @param {Topology["sinks"][number]} sink
 * @param {Page} page
 */
function sinkCard({ name, kind }, page) {
  const status = page.sinks.find((it) => it.name === name);
  const { tone, text } = status ? sinkState(status, page) : { tone: "plain", text: "starting" };
  const pause = page.paused.find((it) => it.sink === name);
  const total = page.traffic.find((row) => row.sink === name && row.destination === null);
  // A Cassandra relay cannot pause.
  const canPause = !page.group;

  const description = make("div", {},
    make("b", {}, name), " ", make("span", { class: "note" }, SINK_KINDS[kind] ?? kind),
    make("p", { class: "outcome" }, pause?.until ? `${text} until ${dateAndTime(pause.until)}` : text),
    total ? make("p", { class: "note" }, `${rate(total.rate)} · ${waitingCount(total.waiting, page)} queued or parked`) : null);
  return make("li", { "data-key": name, "data-tone": tone }, description, canPause ? pauseButton(name, pause) : null);
}
