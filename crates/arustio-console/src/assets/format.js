// Formats values for display. An unknown value, which is null, becomes a dash.

export const UNKNOWN = "–";

const known = (format) => (value) => (value === null || value === undefined ? UNKNOWN : format(value));
const pad = (number) => String(number).padStart(2, "0");

// The first `Intl.NumberFormat` loads locale data, which would delay the first page.
const withCommas = (value) => String(Math.round(value)).replace(/\B(?=(\d{3})+$)/g, ",");

/** Formats a number with three significant digits, or from 100 on as an integer. */
export const count = known((value) => (value < 100 ? String(Number(value.toPrecision(3))) : withCommas(value)));

export const bytes = known((value) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${count(value / 1024 ** power)} ${units[power]}`;
});

/** Formats a ratio. It rounds to neither 0% nor 100%, so that those mean none and all. */
export const percent = known((ratio) => {
  const tenths = Math.round(ratio * 1000);
  return `${(ratio > 0 && ratio < 1 ? Math.min(Math.max(tenths, 1), 999) : tenths) / 10}%`;
});

export const duration = known((seconds) => {
  const units = [[172800, 86400, "days"], [7200, 3600, "h"], [120, 60, "min"], [0, 1, "s"]];
  const [, size, name] = units.find(([minimum]) => seconds >= minimum);
  return `${Math.floor(seconds / size)} ${name}`;
});

export const latency = known((millis) => (millis < 1000 ? `${count(millis)} ms` : `${count(millis / 1000)} s`));

export const ago = known((seconds) => `${duration(seconds)} ago`);

export function timeOfDay(millis, withSeconds = false) {
  const date = new Date(millis);
  const time = `${pad(date.getHours())}:${pad(date.getMinutes())}`;
  return withSeconds ? `${time}:${pad(date.getSeconds())}` : time;
}

export const dateTime = known((millis) => {
  const date = new Date(millis);
  return `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())} ${timeOfDay(millis)}`;
});

export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (text.endsWith(".") ? "" : ".");

/** Returns `part / whole`, or null if it is undefined. */
export const ratio = (part, whole) => (part === null || !whole ? null : part / whole);

/** Escapes the characters that are invisible or that reorder the text around them. */
export function visible(text) {
  const escape = (character) => `\\u{${character.codePointAt(0).toString(16)}}`;
  return text.replace(/[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu, escape);
}
