/** Numbers as people read them. */

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
const whole = new Intl.NumberFormat("en");

/** Return a number of things: 1,234,567. */
export const count = (number) => whole.format(number);

/** Return a share of 1: 90 %. */
export const percent = (share) => (share > 0 && share < 0.01 ? "<1 %" : `${Math.round(100 * share)} %`);

/** Return a size: 1.5 MiB. */
export function bytes(number) {
  let unit = 0;
  while (Math.abs(number) >= 1024 && unit < UNITS.length - 1) {
    number /= 1024;
    unit += 1;
  }
  return `${unit && number < 100 ? number.toFixed(1) : Math.round(number)} ${UNITS[unit]}`;
}

/** Return a number with about three digits and a unit: 12.3k. */
export function short(number) {
  if (number >= 1e6) return `${(number / 1e6).toPrecision(3)}M`;
  if (number >= 1e4) return `${(number / 1e3).toPrecision(3)}k`;
  return number >= 100 || Number.isInteger(number) ? whole.format(Math.round(number)) : String(Number(number.toPrecision(2)));
}

/** Return a duration in its two largest units: 2 h 5 min. */
export function duration(seconds) {
  if (!seconds) return "0 s";
  if (seconds < 1) return `${seconds < 0.01 ? Number((seconds * 1000).toPrecision(2)) : Math.round(seconds * 1000)} ms`;
  if (seconds < 10 && !Number.isInteger(seconds)) return `${seconds.toFixed(1)} s`;
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  const parts = [];
  for (const [unit, size] of [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]]) {
    const number = Math.floor(seconds / size);
    if (number) parts.push(`${number} ${unit}`);
    seconds -= number * size;
  }
  return parts.slice(0, 2).join(" ");
}
