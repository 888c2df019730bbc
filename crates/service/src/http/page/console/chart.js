// Draws up to an hour of history. Lines stretch with their box, whereas labels and dots are placed by percentage and keep their size.

import { find, make, makeSvg, patch } from "./dom.js";
import { clock, duration, shortTime } from "./format.js";

/** @import { HourPoint } from "./types.js" */

/** @typedef {(point: HourPoint) => number | null} Series It returns null for an unknown value, which leaves a gap. */

/**
 * @typedef {object} Chart
 * @property {string} caption
 * @property {HourPoint[]} points
 * @property {string} now
 * @property {Series} series
 * @property {Series} [dashedSeries]
 * @property {(value: number) => string} format
 * @property {number} minTop The scale reaches at least this value, so that noise does not look like a spike.
 * @property {boolean} [isBytes]
 * @property {number} [limit] If it is set, it is the top of the scale.
 * @property {string} [limitLabel]
 * @property {string | null} [onset] When the worst problem began.
 * @property {string} [forecast] The label of the moment at which the series will reach its limit.
 */

const MIN_SPAN_MS = 60_000;
/** The percentage of the width that the history keeps beside a forecast. The forecast is not to scale. */
const HISTORY_WIDTH_WITH_FORECAST = 36;
/** The onset is labeled only between these percentages of the width, where no other label is. */
const ONSET_LABEL_RANGE = [27, 86];

/** @type {Map<string, number>} The pointer's position in each chart, as a percentage of its width. */
const pointers = new Map();

/**
 * @param {string} id
 * @param {Chart} chart
 */
export function chartElement(id, chart) {
  const element = make("div", { id, class: "chart" }, ...draw(chart, pointers.get(id)));
  const redraw = () => patch(find(`#${id}`), draw(chart, pointers.get(id)));
  element.onpointermove = (event) => {
    const { left, width } = find(`#${id}`).getBoundingClientRect();
    pointers.set(id, ((event.clientX - left) / width) * 100);
    redraw();
  };
  element.onpointerleave = () => {
    pointers.delete(id);
    redraw();
  };
  return element;
}

/**
 * @param {Chart} chart
 * @param {number | undefined} pointer
 */
function draw(chart, pointer) {
  const { points, series, dashedSeries, format, limit, forecast } = chart;
  const latest = points.at(-1);
  const end = Math.max(Date.parse(chart.now), latest ? Date.parse(latest.at) : 0);
  const span = Math.max(end - Date.parse(points[0]?.at ?? chart.now), MIN_SPAN_MS);
  const width = forecast ? HISTORY_WIDTH_WITH_FORECAST : 100;
  const values = points.map(series).filter((value) => value !== null);
  const top = limit || roundUp(Math.max(...values, chart.minTop), chart.isBytes ? 1024 : 1000);
  const x = (/** @type {string} */ time) => (1 - (end - Date.parse(time)) / span) * width;
  const y = (/** @type {number} */ value) => 100 - Math.min(value / top, 1) * 100;

  const runs = knownRuns(points, series, x, y);
  const lines = makeSvg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
    dashedSeries
      ? makeSvg("path", { class: "series dashed", d: knownRuns(points, dashedSeries, x, y).map(linePath).join("") })
      : makeSvg("path", { class: "area", d: runs.map((run) => `${linePath(run)}V100H${run[0][0]}z`).join("") }),
    makeSvg("path", { class: "series", d: runs.map(linePath).join("") }));
  const parts = [lines, axisLabel(0, "start", `${duration(Math.round(span / 60_000) * 60)} ago`), axisLabel(width, forecast ? "middle" : "end", "now")];

  const lastKnown = runs.at(-1)?.at(-1);
  if (lastKnown) parts.push(makeSvg("circle", { cx: `${lastKnown[0]}%`, cy: `${lastKnown[1]}%`, r: 3 }));
  if (lastKnown && forecast) {
    lines.append(makeSvg("path", { class: "series dashed", d: linePath([lastKnown, [100, 0]]) }));
    parts.push(makeSvg("circle", { class: "ring", cx: "100%", r: 3.5 }), axisLabel(100, "end", forecast, "deadline"));
  }
  if (chart.onset && !forecast && x(chart.onset) > 0) {
    const at = Math.min(x(chart.onset), 100);
    parts.push(verticalLine(at, "onset"));
    if (at > ONSET_LABEL_RANGE[0] && at < ONSET_LABEL_RANGE[1]) parts.push(axisLabel(at, "middle", shortTime(chart.onset)));
  }

  const readout = (/** @type {HourPoint} */ point) => {
    const shown = dashedSeries ? [series(point), dashedSeries(point)] : [series(point)];
    return `${clock(point.at)} · ${shown.map((value) => (value === null ? "unknown" : format(value))).join(" and ")}`;
  };
  let caption = chart.caption;
  if (pointer !== undefined && latest) {
    const distance = (/** @type {HourPoint} */ point) => Math.abs(x(point.at) - pointer);
    const nearest = points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
    parts.push(verticalLine(x(nearest.at), "pointer"));
    caption = readout(nearest);
  }

  const topLabel = limit ? `${format(limit)} ${chart.limitLabel}` : format(top);
  return [
    make("p", { class: "scale" }, make("span", { class: "caption clipped" }, caption), make("span", {}, values.length ? topLabel : "no data")),
    make("div", { class: limit ? "plot limited" : "plot" },
      makeSvg("svg", { role: "img", "aria-label": `${chart.caption}: ${latest ? readout(latest) : "no data"}` }, ...parts)),
  ];
}

/**
 * Splits a series at its unknown values, and returns the coordinates of each part.
 * @param {HourPoint[]} points
 * @param {Series} series
 * @param {(time: string) => number} x
 * @param {(value: number) => number} y
 */
function knownRuns(points, series, x, y) {
  /** @type {number[][][]} */
  const runs = [[]];
  for (const point of points) {
    const value = series(point);
    if (value === null) runs.push([]);
    else runs[runs.length - 1].push([x(point.at), y(value)].map((coordinate) => Number(coordinate.toFixed(2))));
  }
  return runs.filter((run) => run.length);
}

/**
 * The closing `h0` makes a single point visible as a dot.
 * @param {number[][]} coordinates
 */
function linePath(coordinates) {
  return `M${coordinates.map((pair) => pair.join(" ")).join("L")}h0`;
}

/**
 * Returns the first round number that is at least `value`.
 * @param {number} value
 * @param {number} unitStep The factor between two units, such as KiB and MiB.
 */
function roundUp(value, unitStep) {
  const unit = unitStep ** Math.floor(Math.log(value) / Math.log(unitStep));
  const multiple = [1, 2, 5, 10, 20, 50, 100, 200, 500].find((it) => it * unit >= value);
  return (multiple ?? unitStep) * unit;
}

/**
 * @param {number} x
 * @param {"start" | "middle" | "end"} anchor
 * @param {string} text
 * @param {string | null} [className]
 */
function axisLabel(x, anchor, text, className = null) {
  return makeSvg("text", { x: `${x}%`, y: "100%", dy: 16, "text-anchor": anchor, class: className }, text);
}

/**
 * @param {number} x
 * @param {string} className
 */
function verticalLine(x, className) {
  return makeSvg("line", { class: className, x1: `${x}%`, x2: `${x}%`, y2: "100%" });
}
