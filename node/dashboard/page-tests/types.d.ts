// The types of the page that come from docs/openapi.json. `openapi.d.ts` is made of it when the tests run.

import type { components, paths } from "./openapi.js";

declare global {
  /** What the API calls `Name`: Schema<"Job">. */
  type Schema<Name extends keyof components["schemas"]> = components["schemas"][Name];

  type Job = Schema<"Job">;
  type Attempt = Schema<"Attempt">;
  type Spec = Schema<"Spec">;
  type Explanation = Schema<"Explanation">;
  type PipelineJob = Schema<"PipelineJob">;
  type Queue = Schema<"Queue">;
  type Cluster = Schema<"Cluster">;

  /** What an element may have inside. */
  type Child = Node | string | number | null | undefined | false | Child[];

  /** The paths of the API that have a method, as the page writes them: `jobs/${id}`. */
  type ApiPath<Method extends string> = {
    [Path in keyof paths]: paths[Path] extends Record<Method, { responses: object }> ? Written<Path> : never;
  }[keyof paths];
  type Written<Path> = Path extends `/api/v1/${infer Rest}` ? Filled<Rest> : never;
  type Filled<Path extends string> = Path extends `${infer Before}{${string}}${infer After}` ? `${Before}${string}${Filled<After>}` : Path;

  /** The operation behind a path. Two patterns are the same if each takes the other: `jobs/${string}` also takes `jobs/1/explain`. */
  type Operation<Method extends string, Asked extends string> = {
    [Path in keyof paths]: [Asked] extends [Written<Path>]
      ? [Written<Path>] extends [Asked]
        ? paths[Path] extends Record<Method, infer Found>
          ? Found
          : never
        : never
      : never;
  }[keyof paths];
  type Answer<Method extends string, Asked extends string> =
    Operation<Method, Asked> extends { responses: { 200: { content: { "application/json": infer Body } } } }
      ? Body
      : Operation<Method, Asked> extends { responses: { 201: { content: { "application/json": infer Body } } } }
        ? Body
        : null;
  type Query<Asked extends string> =
    Operation<"get", Asked> extends { parameters: { query?: infer Found } }
      ? { [Name in keyof Found]?: Found[Name] | null | "" }
      : Record<string, never>;

  /** Asks for JSON. */
  type Get = <Asked extends ApiPath<"get">>(path: Asked, query?: Query<Asked>, signal?: AbortSignal) => Promise<Answer<"get", Asked>>;
  type Optional = <Asked extends ApiPath<"get">>(
    path: Asked,
    query?: Query<Asked>,
    signal?: AbortSignal,
  ) => Promise<Answer<"get", Asked> | null>;
  type Post = <Asked extends ApiPath<"post">>(path: Asked, body?: any, once?: string) => Promise<Answer<"post", Asked>>;

  /** What a page gets, to show itself in. */
  interface View {
    path: string[];
    query: URLSearchParams;
    /** Comes when somebody goes elsewhere. */
    signal: AbortSignal;
    show: (...children: Child[]) => void;
    title: (title: string) => void;
    get: Get;
    optional: Optional;
    reload: () => void;
    keep: (load: () => Promise<void>, events?: string | null) => Promise<void>;
  }

  /** A message of an event stream. */
  interface Message {
    event: string;
    id: string | null;
    data: string;
  }

  /** How a page follows a stream. */
  interface Following {
    path: () => string;
    signal: AbortSignal;
    onMessage: (message: Message) => void;
    /** Brings the page up to date without a stream. */
    poll: () => Promise<void>;
    /** Whether messages only say that something has changed, so that some may be missed. */
    wakesOnly?: boolean;
    /** Whether the stream needs no follower any more. */
    ended?: () => boolean;
    /** Gets each failure, and null when the server answers again. */
    failed?: (failure: any) => void;
  }

  type Line = Schema<"Line">;
  type LogViewer = import("../page/log/viewer.js").Viewer;

  interface LogOptions {
    execution: string;
    attempt: number;
    signal: AbortSignal;
    /** The first and the last marked line. */
    marked?: [number, number] | null;
    /** Chooses another attempt. */
    attempts?: any;
  }

  /** What only some kinds of events have is not in the API's document. */
  type Happening = Schema<"Event"> & Record<string, any>;

  /** Headings of a table with their classes. */
  type Columns = [Child, string?][];
}
