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
  /** A route that creates something answers 200 only to a dry run or a repeat, so 201 comes first. */
  type Answer<Method extends string, Asked extends string> =
    Operation<Method, Asked> extends { responses: { 201: { content: { "application/json": infer Body } } } }
      ? Body
      : Operation<Method, Asked> extends { responses: { 200: { content: { "application/json": infer Body } } } }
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

  /** A range of time in milliseconds since 1970, or of values. */
  interface Period {
    from: number;
    to: number;
  }

  interface Tick {
    at: number;
    text: string;
  }

  /** How a chart writes its values, and labels its axis. */
  interface Unit {
    write: (value: number) => string;
    tick: (value: number) => string;
    /** The smallest round distance between two ticks that is at least `minimum`. */
    step: (minimum: number) => number;
  }

  /** The time that one value of a chart covers. Its default name is its start. */
  type Step = Period & { name?: string };

  /** A tone is a class of style.css that gives a colour. `values` has one value for each step; null was not measured. */
  interface ChartSeries {
    name: string;
    tone: string;
    values: (number | null)[];
  }

  /** An event that a chart shows at its time. */
  interface Mark {
    at: number;
    tone: string;
    name: string;
  }

  interface ChartOptions {
    title: string;
    /** Stands in place of the legend. */
    note?: string;
    unit: Unit;
    /** At least one, in the order of time. */
    steps: Step[];
    series: ChartSeries[];
    shape?: "bars" | "area";
    /** By default, the time of the steps. */
    period?: Period;
    ticks?: Tick[];
    /** The value axis reaches at least this value. */
    minTop?: number;
    /** A dashed line. */
    limit?: { name: string; value: number } | null;
    marks?: Mark[];
  }

  interface Bar extends Period {
    tone: string;
    text?: string;
    /** The lines of the tooltip. */
    details?: () => Child[];
    href?: string;
    /** Whether the bar has not ended yet. */
    isOpen?: boolean;
    /** Whether the bar only fills the time between other bars. */
    isBackground?: boolean;
  }

  interface Lane {
    key: string;
    /** The heading of its tooltips. */
    name: string;
    label: Child;
    /** Stands behind the bars. */
    note: string;
    /** A class of style.css. */
    kind?: string;
    bars: Bar[];
  }

  interface LanesOptions {
    label: string;
    period: Period;
    ticks?: Tick[];
    lanes: Lane[];
    /** What each tone means. */
    tones: Record<string, string>;
    noteHeading: string;
  }

  /** What the cursor highlights, in percent of `plot`, and what its tooltip says. */
  interface CursorItem {
    plot: Element;
    left: number;
    right: number;
    top?: number;
    bottom?: number;
    content: Child;
    href?: string;
  }

  /** How the cursor moves through the items of a chart. Null means no item, or a key that does not move. */
  interface CursorModel<Position> {
    start: Position;
    atPointer: (event: PointerEvent) => Position | null;
    afterKey: (position: Position, key: string) => Position | null;
    item: (chart: Element, position: Position) => CursorItem | null;
  }

  /** What only some kinds of events have is not in the API's document. */
  type Happening = Schema<"Event"> & Record<string, any>;

  /** Headings of a table with their classes. */
  type Columns = [Child, string?][];
}
