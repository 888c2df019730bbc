// Formats numbers, sizes and times. Times of day are in UTC, like those in the relay's own texts.

const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
const [MINUTE, HOUR, DAY] = [60, 3600, 86_400];

const NUMBER = new Intl.NumberFormat("en");
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium", timeZone: "UTC" });
const SHORT_CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "short", timeZone: "UTC" });
const DAY_AND_CLOCK = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", timeZone: "UTC" });
const DATE_AND_TIME = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium", timeZone: "UTC" });

/** @param {number} count */
export const number = (count) => NUMBER.format(count);

/**
 * @param {number} count
 * @param {string} noun
 */
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** @param {number} value */
export const rounded = (value) => number(Number(value.toPrecision(value < 10 ? 2 : 3)));

/** @param {number} perSecond */
export const rate = (perSecond) => `${rounded(perSecond)}/s`;

/** @param {number} count */
export function bytes(count) {
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), BYTE_UNITS.length - 1);
  return `${rounded(count / 1024 ** power)} ${BYTE_UNITS[power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds <= 0) return "0 s";
  if (seconds < 0.995) return `${Number((seconds * 1000).toPrecision(2))} ms`;
  if (seconds < MINUTE) return `${Number(seconds.toPrecision(2))} s`;
  if (seconds < HOUR) return `${Math.floor(seconds / MINUTE)} min`;
  if (seconds >= 2 * DAY) return `${number(Math.floor(seconds / DAY))} d`;

  const [hours, minutes] = [Math.floor(seconds / HOUR), Math.floor((seconds % HOUR) / MINUTE)];
  return minutes && hours < 10 ? `${hours} h ${minutes} min` : `${hours} h`;
}

/**
 * @param {string} earlier
 * @param {string} later
 */
export const secondsBetween = (earlier, later) => Math.max(Date.parse(later) - Date.parse(earlier), 0) / 1000;

/** @param {string | number} time */
export const clock = (time) => `${CLOCK.format(new Date(time))} UTC`;

/**
 * Formats a time to the minute, with its day if it is far from now.
 * @param {string | number} time
 */
export function shortTime(time) {
  const date = new Date(time);
  const isNear = Math.abs(date.getTime() - Date.now()) < (DAY / 2) * 1000;
  return `${(isNear ? SHORT_CLOCK : DAY_AND_CLOCK).format(date)} UTC`;
}

/** @param {string} time */
export const dateAndTime = (time) => `${DATE_AND_TIME.format(new Date(time))} UTC`;

/** @param {string} text */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * Leaves out an empty routing key, as `Destination::label` does, and explains a webhook's default path.
 * @param {string} name
 */
export const destinationLabel = (name) => (name === "/" ? "/ (the sink's URL)" : name.replace(/, routing key $/, ""));

/** @param {number[]} numbers */
export const sum = (numbers) => numbers.reduce((total, term) => total + term, 0);
