// All that pages need, in one place.

export * from "./api.js";
export * from "./dom.js";
export * from "./filters.js";
export * from "./format.js";
export * from "./job-words.js";
export * from "./live.js";
export * from "./names.js";
export * from "./owners.js";
export * from "./parts.js";
export * as route from "./route.js";
export * as session from "./session.js";
export { may } from "./session.js";
export * from "./status.js";
export * from "./time.js";
