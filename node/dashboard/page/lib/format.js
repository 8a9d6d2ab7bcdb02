// How numbers, times and ids are written.

const whole = new Intl.NumberFormat("en");

/** 12,345. */
export const count = (value) => (value == null ? "–" : whole.format(value));

export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** 1h 04m. */
export function span(ms) {
  if (ms == null || Number.isNaN(ms)) return "–";
  if (ms < 1000) return `${Math.max(0, Math.round(ms))}ms`;
  const seconds = Math.floor(ms / 1000);
  if (seconds < 10) return `${(Math.floor(ms / 100) / 10).toFixed(1)}s`;
  if (seconds < 60) return `${seconds}s`;
  const two = (part) => String(part).padStart(2, "0");
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes}m ${two(seconds % 60)}s`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours}h ${two(minutes % 60)}m` : `${Math.floor(hours / 24)}d ${two(hours % 24)}h`;
}

/** The last eight characters of an id, which the command line and the API accept, too. */
export const short = (id) => (id ?? "").slice(-8);

/** 23.4/32 GiB. */
export function share(part, all, write = count) {
  const [unit = ""] = / \w+$/.exec(write(all)) ?? [];
  return `${part ? write(part).replace(unit, "") : 0}/${write(all)}`;
}

/** An id without its prefix. */
export const bare = (id) => (id ?? "").replace(/^[a-z]+_/, "");

/** 1.5 GiB. */
export const size = (mib) => (mib >= 1024 ? `${trim(mib / 1024)} GiB` : `${trim(mib)} MiB`);

/** 12 B, 1.5 KiB. */
export const bytes = (value) => (value < 1024 ? `${value} B` : value < 2 ** 20 ? `${trim(value / 1024)} KiB` : size(value / 2 ** 20));

/** A cost: 1,234.50, or 0.00035. */
export const money = (value) => value.toLocaleString("en", { minimumFractionDigits: 2, maximumFractionDigits: value < 0.01 ? 6 : 2 });

export const cores = (millis) => trim(millis / 1000);

const trim = (value) => whole.format(Math.round(value * 10) / 10);

/**
 * The name of the user in a field, or else `admin/0199…00ad` as `admin …00ad`.
 * @template T @param {T} thing @param {NoInfer<keyof T & string>} field
 */
export function who(thing, field) {
  const [role, id] = String(thing[field]).split("/");
  return thing[field + "_name"] ?? (id?.length > 12 ? `${role} ${short(id)}` : thing[field]);
}

export const words = (key) => key.replaceAll("_", " ");

export const sentence = (key) => words(key).replace(/^./, (first) => first.toUpperCase());
