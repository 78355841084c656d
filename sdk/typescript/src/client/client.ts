import { positive, resolveConfig } from "../config";
import { encodeContent, toBytes } from "../content";
import { clientError, createError, NotFoundError } from "../errors";
import type * as proto from "../generated/proto";
import type { Rpcs, UnaryRpcs } from "../generated/proto";
import { encodePackage, newId, required, toPackage, type Package } from "../package";
import { encodeValue, toStep, type Step } from "../steps/values";
import { Nodes } from "../transport/nodes";
import {
  IDEMPOTENT,
  ONCE,
  READ,
  unary,
  unlessConditional,
  WAIT,
  type CallOptions,
  type Policy,
} from "../transport/unary";
import { checkFields } from "../wire/fields";
import { Batch, type BatchCallback, type BatchOptions } from "./batch";
import type { Packages } from "./bulk";
import { ReconnectingFeed, type Feed } from "./feed";
import { encodeQuery, toSearch, type HistoryQuery, type HistorySearch } from "./history";
import { Producer } from "./producer";
import { change, encodeFilter, toFailureGroups, toFound } from "./selection";
import type { Changed, ChangeOptions, FailureGroups, Filter, FoundPackage } from "./selection";
import { changedPaths, toGroupLimits, toRateLimit, toSettings } from "./settings";
import type { GroupLimits, QueueChanges, QueueSettings, RateLimit } from "./settings";
import type { Submitted } from "./submitted";
import { emitWarnings, encodeMessage, toAttribute, toBatch, toQueue, toSchedule } from "./types";
import type {
  Attribute,
  AttributeEvent,
  CancelOptions,
  ClientOptions,
  FailureSelection,
  Message,
  MessageOptions,
  NewSchedule,
  Options,
  PackageEvent,
  PublishOptions,
  Queue,
  SubmitManyOptions,
  SubmitOneOptions,
  SubmitOptions,
} from "./types";

const DEFAULT_TIMEOUT_MS = 30_000;
const CHANGE_OPTIONS = new Set(["timeout", "signal", "validateOnly", "reason", "deadline", "force"]);

type Conditional = CallOptions & { ifRevision?: number };
type PagedRpc = {
  [M in keyof UnaryRpcs]: Rpcs[M]["response"] extends { nextPageToken: string } ? M : never;
}[keyof UnaryRpcs];

/**
 * Submits and manages packages, batches, schedules, queues, routes and attributes. It connects on first use, follows
 * the leader, and retries whatever is safe to repeat. Share one client in a process. An idle client does not keep the
 * process alive.
 *
 * @example
 * const client = new Client();
 * const submitted = await client.submit("thumbnails", { n: 21 });
 * console.log(await submitted.result({ timeout: 20_000 }));
 */
export class Client {
  readonly #nodes: Nodes;
  readonly #producer: Producer;
  readonly #timeout: number;

  constructor(options: ClientOptions = {}) {
    this.#timeout = positive(options.timeout ?? DEFAULT_TIMEOUT_MS, "timeout");
    this.#nodes = new Nodes(resolveConfig(options));
    this.#producer = new Producer(this, this.#nodes, this.#timeout, [...(options.middleware ?? [])]);
  }

  /** Closes the connections. Calls in progress are rejected. */
  close(): void {
    this.#nodes.close();
  }

  // Packages

  /**
   * Submits a package, and resolves once a quorum has it on disk. Concurrent submits are batched automatically.
   *
   * The payload is bytes, a string, or a value that JSON can hold without loss. The id is chosen before the first
   * attempt, so retries never create a second package. An error has the id in `metadata.id`.
   */
  submit(queue: string, payload?: unknown, options: SubmitOneOptions = {}): Promise<Submitted> {
    return this.#producer.submit(queue, payload, options);
  }

  /**
   * Submits any number of packages in pipelined batches, reading the input as it goes. The timeout applies to each
   * package. If some fail, the others are still submitted, and a `BatchError` reports every outcome.
   *
   * The call slows down to a quota's submit rate. A package that would wait for longer than the timeout is rejected.
   *
   * If a package fails for a retryable reason, such as a full queue, later ones fail too if they share its queue and its
   * group or unique key, or name it in `after`. Repeating the call with the same ids therefore keeps their order.
   *
   * With `atomic`, up to 1,000 packages are either all accepted or all rejected, and the rejection itself is thrown.
   */
  submitMany(packages: Packages, options: SubmitManyOptions = {}): Promise<Submitted[]> {
    return this.#producer.submitMany(packages, options);
  }

  /**
   * Submits a package and returns its result. Throws a `PackageFailedError` if it does not complete. The package is
   * cancelled if the timeout (by default the client's) passes or the signal aborts.
   *
   * If another package holds the `uniqueKey`, the call returns the result of that package, and never cancels it.
   */
  call<T = unknown>(queue: string, payload?: unknown, options: SubmitOptions = {}): Promise<T> {
    return this.#producer.call(queue, payload, options);
  }

  /** Waits until a package has finished in any state. By default there is no timeout. */
  async wait(queue: string, id: string, options?: CallOptions): Promise<Package> {
    return toPackage((await this.#call("PackageService/WaitPackage", { ...options, queue, id }, WAIT)).package);
  }

  /** Returns a package's current state, by default with its payload. */
  async get(
    queue: string,
    id: string,
    options?: Options<proto.GetPackageRequestInit, "queue" | "id">,
  ): Promise<Package> {
    const request = { withPayload: true, ...options, queue, id };
    return toPackage((await this.#call("PackageService/GetPackage", request, READ)).package);
  }

  /**
   * Like `get`, but follows the package to its dead letter and back, and returns the current record. Its `state` is the
   * job's, so a dead letter is DEAD.
   */
  async getJob(
    queue: string,
    id: string,
    options?: Options<proto.GetJobRequestInit, "queue" | "id">,
  ): Promise<Package> {
    const request = { withPayload: true, ...options, queue, id };
    const job = await this.#call("JobService/GetJob", request, READ);
    return Object.assign(toPackage(job.package), { state: job.state });
  }

  /** Returns the reasons why a package is not running, such as `GROUP_BLOCKED`, `RATE_LIMITED` or `DEPENDENCY`. */
  explain(queue: string, id: string, options?: CallOptions): Promise<proto.ExplainPackageResponse> {
    return this.#call("PackageService/ExplainPackage", { ...options, queue, id }, READ);
  }

  /** Lists packages in submission order, without payloads. */
  async *list(queue: string, options?: Options<proto.ListPackagesRequestInit, "queue">): AsyncGenerator<Package> {
    for await (const page of this.#pages("PackageService/ListPackages", { ...options, queue }))
      yield* page.packages.map(toPackage);
  }

  /**
   * Cancels a job and its children, and does not wait for a rollback or a clean-up. A job that has undos is rolled back,
   * even if it is dead. One that has called a child is cancelled as with `graceful`. Any other job ends at once, and the
   * signal of its running handler aborts.
   */
  async cancel(queue: string, id: string, options: Conditional & CancelOptions = {}): Promise<Package> {
    checkCancellation(options);
    const { graceful, deadline, force, ...request } = { ...options, queue, id };
    if (graceful) {
      const response = await this.#call("WorkflowService/RequestCancellation", { ...request, deadline }, IDEMPOTENT);
      return toPackage(response.package);
    }
    const response = await this.#call(
      "PackageService/CancelPackage",
      { ...request, force },
      unlessConditional(options),
    );
    return toPackage(response.package);
  }

  /** Retries a DEAD package or its dead letter without the step `fromStep` and the later ones, which run again. */
  retry(queue: string, id: string, options: CallOptions & { fromStep: string }): Promise<proto.RetryFromStepResponse>;
  /** Makes a DEAD package READY again and resets its attempt count. */
  retry(queue: string, id: string, options?: Conditional): Promise<Package>;
  async retry(
    queue: string,
    id: string,
    { fromStep: step, ...options }: Conditional & { fromStep?: string } = {},
  ): Promise<Package | proto.RetryFromStepResponse> {
    if (step !== undefined) return this.#call("WorkflowService/RetryFromStep", { ...options, queue, id, step }, ONCE);
    return toPackage((await this.#call("PackageService/RetryPackage", { ...options, queue, id }, ONCE)).package);
  }

  /**
   * Runs a dead job again, also from a dead-letter queue, and returns the record that will run. `payload` replaces its
   * payload but not its content type, and needs the permission `read-payload`.
   */
  async retryJob(queue: string, id: string, options: Conditional & { payload?: unknown } = {}): Promise<Package> {
    const payload = options.payload === undefined ? undefined : toBytes(encodeContent(options.payload).data);
    return toPackage((await this.#call("JobService/RetryJob", { ...options, queue, id, payload }, ONCE)).package);
  }

  /**
   * Removes the packages in the given states, by default all but LEASED, and returns their number. Without `force`, it
   * spares a job while that or one of its descendants has pending undos, and emits a process warning.
   */
  async purge(queue: string, options?: Options<proto.PurgePackagesRequestInit, "queue">): Promise<number> {
    const request = { ...options, queue };
    const { purged, spared } = await this.#call("PackageService/PurgePackages", request, { ...ONCE, waits: true });
    if (spared > 0) {
      const advice = "cancel them to run those undos, or purge them by force";
      emitWarnings({ warnings: [`the purge of queue ${queue} spared ${spared} job(s) with pending undos; ${advice}`] });
    }
    return purged;
  }

  /** Streams state changes from now or from `startRevision`, each once and in order, even across failovers. */
  watch({ timeout = this.#timeout, signal, ...request }: Options<proto.WatchRequestInit> = {}): Promise<
    Feed<PackageEvent>
  > {
    const convert = ({ event }: proto.WatchResponse): PackageEvent | undefined =>
      event && { ...event, package: toPackage(event.package) };
    return new ReconnectingFeed(this.#nodes, { method: "PackageService/Watch", request, convert }, signal).open(
      timeout,
    );
  }

  // Durable steps

  /**
   * Stores a signal for a package's `waitSignal`, even before that is called. The value is encoded like a payload. A
   * name is written once: the same value again is a `duplicate`, and another throws a `StepConflictError`.
   */
  async signal(
    queue: string,
    id: string,
    name: string,
    value?: unknown,
    options: CallOptions & { contentType?: string } = {},
  ): Promise<proto.SignalPackageResponse> {
    const content = encodeValue(value);
    const request = {
      ...options,
      queue,
      id,
      name,
      ...content,
      contentType: options.contentType ?? content.contentType,
      key: newId(),
    };
    return this.#call("StepService/SignalPackage", request, IDEMPOTENT);
  }

  /**
   * Appends a message for a package's `receive`, or throws a `MailboxFullError`. The value is encoded like a payload.
   *
   * @example
   * await client.send("accounts", "account-7", "deposit", 500, { key: "transfer-17" });
   */
  async send(
    queue: string,
    id: string,
    name: string,
    value?: unknown,
    options?: MessageOptions,
  ): Promise<proto.SendMessageResponse> {
    return this.#call("WorkflowService/SendMessage", encodeMessage({ ...options, queue, id, name, value }), IDEMPOTENT);
  }

  /** Ends a package's sleep, or the backoff of one of its steps. Returns false if that had already ended. */
  async endSleep(queue: string, id: string, step: string, options?: CallOptions): Promise<boolean> {
    return (await this.#call("WorkflowService/EndSleep", { ...options, queue, id, step }, IDEMPOTENT)).ended;
  }

  /**
   * Runs the handler of a suspended package again, so that new code can change what it waits for. Its timers and
   * children keep running. Returns false if the package is not suspended.
   */
  async wake(queue: string, id: string, options?: CallOptions): Promise<boolean> {
    return (await this.#change("WAKE", { queue, ids: [id] }, options)).count > 0;
  }

  /** Returns a package's steps, undos, signals and unread messages, oldest first, by default with their values. */
  async steps(
    queue: string,
    id: string,
    options?: Options<proto.ListStepsRequestInit, "queue" | "id">,
  ): Promise<Step[]> {
    const withValues = options?.withValues ?? true;
    const { steps, redacted } = await this.#call("StepService/ListSteps", { ...options, withValues, queue, id }, READ);
    const message = `the values of steps need the permission \`read-payload:${queue}\``;
    const denied = redacted ? createError({ code: "PERMISSION_DENIED", reason: "REDACTED", message }) : undefined;
    const unavailable = withValues ? denied : clientError("the steps were listed without their values");
    return steps.map((step) => toStep(step, unavailable));
  }

  // Selections

  /**
   * Lists the matching packages in submission order, without payloads.
   *
   * @example
   * for await (const pkg of client.search({ queue: "emails", conditions: ["RETRYING"] })) console.log(pkg.error);
   */
  async *search(
    filter: Filter,
    options?: Options<proto.SearchPackagesRequestInit, "filter">,
  ): AsyncGenerator<FoundPackage> {
    const request = { ...options, filter: encodeFilter(filter) };
    for await (const page of this.#pages("SelectionService/SearchPackages", request)) yield* page.packages.map(toFound);
  }

  /**
   * Searches the node's history and the stored packages, as `wharf history` does, and reads every page. The stored
   * packages come first, and then the history's, newest first. `contains` and `fields` need `read-payload`.
   *
   * @example
   * const search = client.searchHistory({ allQueues: true, fields: { customer: 4142 } });
   * for await (const entry of search) console.log(entry.package.id, entry.package.state);
   * if (search.leftOutQueues) console.warn("some queues were left out");
   */
  searchHistory(query: HistoryQuery): HistorySearch {
    return toSearch(() => this.#pages("HistoryService/SearchHistory", encodeQuery(query)));
  }

  /** Counts the matching packages. To act on no others, pass the returned `revision` as the filter's `maxRevision`. */
  async count(
    filter: Filter,
    options?: Options<proto.CountPackagesRequestInit, "filter">,
  ): Promise<proto.CountPackagesResponse> {
    const request = { ...options, filter: encodeFilter(filter), timeout: options?.timeout ?? this.#timeout };
    return this.#call("SelectionService/CountPackages", request, WAIT);
  }

  /** Groups the matching dead and retrying packages by queue and error pattern. The answer may lag behind the leader. */
  async groupFailures(filter: Filter, options?: CallOptions): Promise<FailureGroups> {
    const request = { ...options, filter: encodeFilter(filter) };
    return toFailureGroups(await this.#call("SelectionService/GroupFailures", request, READ));
  }

  /** Makes the matching DEAD packages READY, and returns dead letters to their origin queues. */
  retryMatching(filter: Filter, options?: ChangeOptions): Promise<Changed> {
    return this.#change("RETRY", filter, options);
  }

  /** Ends the backoff, delay or snooze of the matching packages. It does not skip a dependency or a durable step. */
  runNow(filter: Filter, options?: ChangeOptions): Promise<Changed> {
    return this.#change("RUN_NOW", filter, options);
  }

  /** Like `wake`, for the matching suspended packages. */
  wakeMatching(filter: Filter, options?: ChangeOptions): Promise<Changed> {
    return this.#change("WAKE", filter, options);
  }

  /**
   * Cancels the matching unfinished packages like `cancel`, so a job that has undos is rolled back. That includes dead
   * jobs only if the filter has `ids`, or the condition DEAD or FAILED_ROLLBACK.
   */
  async cancelMatching(filter: Filter, { graceful, ...options }: ChangeOptions & CancelOptions = {}): Promise<Changed> {
    checkCancellation({ graceful, ...options });
    return this.#change(graceful ? "CANCEL_GRACEFULLY" : "CANCEL", filter, options);
  }

  /**
   * Removes the matching packages that are not LEASED. Without `force`, a job is skipped with the reason PENDING_UNDOS
   * while it or one of its descendants has some.
   */
  purgeMatching(filter: Filter, options?: ChangeOptions & { force?: boolean }): Promise<Changed> {
    return this.#change("PURGE", filter, options);
  }

  // Failures

  /** Groups dead packages by queue and error pattern, the largest group first. The answer may lag behind the leader. */
  listFailures(options?: Options<proto.ListFailuresRequestInit>): Promise<proto.ListFailuresResponse> {
    return this.#call("FailureService/ListFailures", { ...options }, READ);
  }

  /** Requeues the selected dead packages. */
  retryFailures(queue: string, selection: FailureSelection = {}): Promise<proto.RetryFailuresResponse> {
    return this.#resolveFailures("FailureService/RetryFailures", queue, selection);
  }

  /** Removes the selected dead packages. It spares jobs with pending undos, which `purgeMatching` removes with `force`. */
  purgeFailures(queue: string, selection: FailureSelection = {}): Promise<proto.PurgeFailuresResponse> {
    return this.#resolveFailures("FailureService/PurgeFailures", queue, selection);
  }

  // Batches

  /**
   * Opens a batch, which submits `callback` once it is sealed and all of its packages have finished. The name is
   * chosen before the first attempt, so retries never open a second batch.
   */
  async openBatch(callback: BatchCallback, { allowDead, ...options }: BatchOptions = {}): Promise<Batch> {
    const name = options.name || newId();
    const request = { ...options, name, callback: encodePackage(callback, undefined), waitForDead: !allowDead };
    await this.#call("BatchService/OpenBatch", request, IDEMPOTENT);
    return new Batch(this, name);
  }

  /**
   * Opens a batch, calls `fill`, and seals the batch if `fill` succeeds. Otherwise the batch stays open until it
   * expires, so its callback never reports on a partial batch. The timeout applies to opening and to sealing.
   *
   * @example
   * await client.withBatch({ queue: "albums" }, (batch) => batch.submitMany(photos));
   */
  async withBatch(
    callback: BatchCallback,
    fill: (batch: Batch) => unknown,
    options: BatchOptions = {},
  ): Promise<proto.Batch> {
    const batch = await this.openBatch(callback, options);
    await fill(batch);
    return batch.seal({ timeout: options.timeout, signal: options.signal });
  }

  /** Seals a batch, so that it accepts only the children of its own packages. */
  async sealBatch(name: string, options?: CallOptions): Promise<proto.Batch> {
    return toBatch(await this.#call("BatchService/SealBatch", { ...options, name }, IDEMPOTENT));
  }

  /** Returns a batch with its status and counts. */
  async getBatch(name: string, options?: Options<proto.GetBatchRequestInit, "name">): Promise<proto.Batch> {
    return toBatch(await this.#call("BatchService/GetBatch", { ...options, name }, READ));
  }

  async *listBatches(options: Options<proto.ListBatchesRequestInit> = {}): AsyncGenerator<proto.Batch> {
    for await (const page of this.#pages("BatchService/ListBatches", options)) yield* page.batches;
  }

  /** Deletes a batch without creating its callback. Its packages are not affected. */
  deleteBatch(name: string, options?: CallOptions): Promise<void> {
    return deletion(this.#call("BatchService/DeleteBatch", { ...options, name }, IDEMPOTENT));
  }

  // Schedules

  /**
   * Creates a schedule, or returns it if it has the same definition. With `replace`, another definition is updated.
   *
   * @example
   * await client.createSchedule({ name: "report", cron: "0 9 * * MON-FRI", package: { queue: "reports" } });
   */
  async createSchedule(schedule: NewSchedule, options?: CallOptions & { replace?: boolean }): Promise<proto.Schedule> {
    if (!schedule.package) throw new TypeError("a schedule needs a `package` with a queue");
    const request = { ...options, schedule: { ...schedule, package: encodePackage(schedule.package, undefined) } };
    return toSchedule(emitWarnings(await this.#call("ScheduleService/CreateSchedule", request, IDEMPOTENT)));
  }

  /** Returns a schedule with its next run times and counts. */
  async getSchedule(name: string, options?: Options<proto.GetScheduleRequestInit, "name">): Promise<proto.Schedule> {
    return toSchedule(await this.#call("ScheduleService/GetSchedule", { ...options, name }, READ));
  }

  async *listSchedules(options: Options<proto.ListSchedulesRequestInit> = {}): AsyncGenerator<proto.Schedule> {
    for await (const page of this.#pages("ScheduleService/ListSchedules", options)) yield* page.schedules;
  }

  async pauseSchedule(name: string, options: Conditional = {}): Promise<proto.Schedule> {
    const request = { ...options, name };
    return toSchedule(await this.#call("ScheduleService/PauseSchedule", request, unlessConditional(options)));
  }

  /** Resumes a schedule at its next occurrence. */
  async resumeSchedule(name: string, options: Conditional = {}): Promise<proto.Schedule> {
    const request = { ...options, name };
    return toSchedule(await this.#call("ScheduleService/ResumeSchedule", request, unlessConditional(options)));
  }

  /**
   * Submits the schedule's package now, even if the schedule is paused or an earlier package is unfinished. Returns its
   * queue and id, or those of the package that holds its `uniqueKey`.
   */
  triggerSchedule(name: string, options?: CallOptions): Promise<proto.TriggerScheduleResponse> {
    return this.#call("ScheduleService/TriggerSchedule", { ...options, name }, ONCE);
  }

  /** Deletes a schedule. Its packages are not affected. */
  deleteSchedule(name: string, options: Conditional = {}): Promise<void> {
    return deletion(this.#call("ScheduleService/DeleteSchedule", { ...options, name }, unlessConditional(options)));
  }

  // Publish/subscribe

  /** Atomically copies a package to the queues of matching routes, and sends it to subscribers. Returns the copies. */
  publish(subject: string, payload?: unknown, options: PublishOptions = {}): Promise<Submitted[]> {
    return this.#producer.publish(subject, payload, options);
  }

  /**
   * Streams what is published from now on. A string pattern is a glob, such as `orders.*.created` or `orders.>`.
   * Delivery is at most once: the stream reconnects by itself, but misses what is published meanwhile.
   */
  subscribe(
    pattern: string | { exact: string } | { regex: string },
    {
      timeout = this.#timeout,
      signal,
      ...filters
    }: Options<proto.SubscribeRequestInit, "exact" | "glob" | "regex"> = {},
  ): Promise<Feed<Message>> {
    const request = { ...filters, ...(typeof pattern === "string" ? { glob: pattern } : pattern) };
    const convert = ({ subject, package: pkg }: proto.SubscribeResponse): Message | undefined =>
      pkg && Object.assign(toPackage(pkg), { subject });
    return new ReconnectingFeed(this.#nodes, { method: "RouteService/Subscribe", request, convert }, signal).open(
      timeout,
    );
  }

  /** Creates a route from subjects to a queue, or returns an identical one. */
  async createRoute(
    route: proto.RouteInit & { name: string; queue: string },
    options?: CallOptions,
  ): Promise<proto.Route> {
    const response = await this.#call("RouteService/CreateRoute", { ...options, route }, IDEMPOTENT);
    return required(emitWarnings(response).route, "route");
  }

  async *listRoutes(options: Options<proto.ListRoutesRequestInit> = {}): AsyncGenerator<proto.Route> {
    for await (const page of this.#pages("RouteService/ListRoutes", options)) yield* page.routes;
  }

  deleteRoute(name: string, options: Conditional = {}): Promise<void> {
    return deletion(this.#call("RouteService/DeleteRoute", { ...options, name }, unlessConditional(options)));
  }

  // Groups

  /** Changes the given limits of a group. With `reset`, the others return to the queue's settings. */
  async updateGroup(
    queue: string,
    key: string,
    limits: GroupLimits,
    options?: CallOptions & { reset?: boolean },
  ): Promise<proto.Group> {
    const request = { ...options, queue, key, limits: toGroupLimits(limits) };
    return (await this.#call("GroupService/UpdateGroup", request, IDEMPOTENT)).group!;
  }

  /** Stops a group's deliveries for `duration` milliseconds, by default until it is resumed. */
  async pauseGroup(
    queue: string,
    key: string,
    options: CallOptions & { duration?: number } = {},
  ): Promise<proto.Group> {
    if (typeof options !== "object") throw clientError("use pauseGroup(queue, key, { duration })");
    return (await this.#call("GroupService/PauseGroup", { ...options, queue, key }, IDEMPOTENT)).group!;
  }

  async resumeGroup(queue: string, key: string, options?: CallOptions): Promise<proto.Group> {
    return (await this.#call("GroupService/ResumeGroup", { ...options, queue, key }, IDEMPOTENT)).group!;
  }

  /** Returns the groups with the most unfinished packages, by default 100. */
  async listGroups(queue: string, options?: Options<proto.ListGroupsRequestInit, "queue">): Promise<proto.Group[]> {
    return (await this.#call("GroupService/ListGroups", { ...options, queue }, READ)).groups;
  }

  // Queues

  /** Creates a queue, or returns it if it has the same settings. An empty name creates a private queue. */
  async createQueue(name: string, settings: QueueSettings = {}, options?: CallOptions): Promise<Queue> {
    const request = { ...options, name, settings: toSettings(settings) };
    return toQueue(await this.#call("QueueService/CreateQueue", request, IDEMPOTENT));
  }

  /** Returns a queue with its settings and statistics. */
  async getQueue(name: string, options?: Options<proto.GetQueueRequestInit, "name">): Promise<Queue> {
    return toQueue(await this.#call("QueueService/GetQueue", { ...options, name }, READ));
  }

  async *listQueues(options: Options<proto.ListQueuesRequestInit> = {}): AsyncGenerator<Queue> {
    for await (const page of this.#pages("QueueService/ListQueues", options)) yield* page.queues as Queue[];
  }

  /** Changes the given settings and keeps the others. */
  async updateQueue(name: string, changes: QueueChanges, options: Conditional = {}): Promise<Queue> {
    const paths = changedPaths(changes);
    if (paths.length === 0) throw clientError("updateQueue needs at least one setting");
    const request = {
      ...options,
      queue: { name, settings: toSettings(changes) },
      updateMask: { paths },
    };
    return toQueue(await this.#call("QueueService/UpdateQueue", request, unlessConditional(options)));
  }

  /** Deletes a queue. Without `force`, it must have no unfinished or DEAD packages. */
  deleteQueue(name: string, options?: CallOptions & { force?: boolean }): Promise<void> {
    const request = { ...options, name, timeout: options?.timeout ?? this.#timeout };
    return deletion(this.#call("QueueService/DeleteQueue", request, { ...IDEMPOTENT, waits: true }));
  }

  /** Stops deliveries. Submits and running packages are not affected. */
  async pauseQueue(name: string, options: Conditional = {}): Promise<Queue> {
    return toQueue(await this.#call("QueueService/PauseQueue", { ...options, name }, unlessConditional(options)));
  }

  async resumeQueue(name: string, options: Conditional = {}): Promise<Queue> {
    return toQueue(await this.#call("QueueService/ResumeQueue", { ...options, name }, unlessConditional(options)));
  }

  /** Rejects further submits. Once the remaining packages have finished, the queue's workers exit. */
  async sealQueue(name: string, options: Conditional = {}): Promise<Queue> {
    return toQueue(await this.#call("QueueService/SealQueue", { ...options, name }, unlessConditional(options)));
  }

  async unsealQueue(name: string, options: Conditional = {}): Promise<Queue> {
    return toQueue(await this.#call("QueueService/UnsealQueue", { ...options, name }, unlessConditional(options)));
  }

  /** Waits until a queue is sealed and has no unfinished packages. By default there is no timeout. */
  async waitQueue(name: string, options?: CallOptions): Promise<Queue> {
    return toQueue(await this.#call("QueueService/WaitQueue", { ...options, name }, WAIT));
  }

  /** Requeues DEAD packages and dead letters, by default where they came from, and returns their number. */
  async redriveQueue(from: string, options?: Options<proto.RedriveQueueRequestInit, "from">): Promise<number> {
    return (await this.#call("QueueService/RedriveQueue", { ...options, from }, { ...ONCE, waits: true })).redriven;
  }

  async *listWorkers(options: Options<proto.ListWorkersRequestInit> = {}): AsyncGenerator<proto.Worker> {
    for await (const page of this.#pages("QueueService/ListWorkers", options)) yield* page.workers;
  }

  /** Stops deliveries to a session. Its worker finishes what it holds and exits. */
  async drainWorker(session: string, options?: CallOptions): Promise<void> {
    await this.#call("QueueService/DrainWorker", { ...options, session }, IDEMPOTENT);
  }

  // Attributes

  /**
   * Creates or replaces an attribute. The value is encoded like a payload. `ifRevision: 0` only creates. With `ttl`,
   * the attribute is deleted after that many milliseconds, unless it is set again.
   */
  async setAttribute(
    name: string,
    value: unknown,
    options: Options<proto.SetAttributeRequestInit, "name" | "value"> = {},
  ): Promise<Attribute> {
    const { data, contentType } = encodeContent(value);
    const request = { ...options, name, value: toBytes(data), contentType: options.contentType ?? contentType };
    return toAttribute(
      (await this.#call("AttributeService/SetAttribute", request, unlessConditional(options))).attribute,
    );
  }

  async getAttribute(name: string, options?: Options<proto.GetAttributeRequestInit, "name">): Promise<Attribute> {
    return toAttribute((await this.#call("AttributeService/GetAttribute", { ...options, name }, READ)).attribute);
  }

  async *listAttributes(options: Options<proto.ListAttributesRequestInit> = {}): AsyncGenerator<Attribute> {
    for await (const page of this.#pages("AttributeService/ListAttributes", options))
      yield* page.attributes.map(toAttribute);
  }

  deleteAttribute(name: string, options: Conditional = {}): Promise<void> {
    return deletion(this.#call("AttributeService/DeleteAttribute", { ...options, name }, unlessConditional(options)));
  }

  /** Streams attribute changes from now or from `startRevision`, each once and in order, even across failovers. */
  watchAttributes(options: Options<proto.WatchAttributesRequestInit> = {}): Promise<Feed<AttributeEvent>> {
    const { timeout = this.#timeout, signal, ...request } = options;
    const convert = ({ event }: proto.WatchAttributesResponse): AttributeEvent | undefined =>
      event && { ...event, attribute: toAttribute(event.attribute) };
    const method = "AttributeService/WatchAttributes";
    return new ReconnectingFeed(this.#nodes, { method, request, convert }, signal).open(timeout);
  }

  // Quotas and references

  /** Returns the quotas that the caller may read, with their usage, in pattern order. */
  async listQuotas(options?: Options<proto.ListQuotasRequestInit>): Promise<proto.Quota[]> {
    return (await this.#call("QuotaService/ListQuotas", { ...options }, READ)).quotas;
  }

  /**
   * Sets the size at which a quota's accepted work is parked. `null` restores the default of four times its `maxBytes`.
   * Requires `admin`.
   */
  async setCeiling(pattern: string, bytes: number | null, options?: CallOptions): Promise<proto.QuotaPolicy> {
    const request = { ...options, pattern, ceilingBytes: bytes ?? 0 };
    return required((await this.#call("CapacityService/UpdateQuotaPolicy", request, IDEMPOTENT)).policy, "policy");
  }

  /** Limits a quota's new packages to a rate such as `"500/s"`. `null` removes the limit. Requires `admin`. */
  async setSubmitRate(pattern: string, rate: RateLimit | null, options?: CallOptions): Promise<proto.QuotaPolicy> {
    const request = { ...options, pattern, submitRate: toRateLimit(rate, "rate") ?? { count: 0 } };
    return required((await this.#call("CapacityService/UpdateQuotaPolicy", request, IDEMPOTENT)).policy, "policy");
  }

  /** Returns the ceilings and submit rates of the quotas that the caller may read, in pattern order. */
  async listQuotaPolicies(options?: Options<proto.ListQuotaPoliciesRequestInit>): Promise<proto.QuotaPolicy[]> {
    return (await this.#call("CapacityService/ListQuotaPolicies", { ...options }, READ)).policies;
  }

  /** Sets whether a route's queue can refuse another team's publish, instead of missing its copy. Requires `admin`. */
  async setRouteRequired(name: string, isRequired: boolean, options?: CallOptions): Promise<proto.RoutePolicy> {
    const request = { ...options, name, required: isRequired };
    return required((await this.#call("CapacityService/UpdateRoutePolicy", request, IDEMPOTENT)).policy, "policy");
  }

  /** Returns the routes that are required or have missed a copy, in name order. */
  async listRoutePolicies(options?: Options<proto.ListRoutePoliciesRequestInit>): Promise<proto.RoutePolicy[]> {
    return (await this.#call("CapacityService/ListRoutePolicies", { ...options }, READ)).policies;
  }

  /** Lists the objects that send to `queue`, or to any queue, with their owners. */
  async *listReferences(options: Options<proto.ListReferencesRequestInit> = {}): AsyncGenerator<proto.Reference> {
    for await (const page of this.#pages("AccessService/ListReferences", options)) yield* page.references;
  }

  /**
   * Deletes the route, alert, schedule or batch that sends to `queue`, or clears another queue's `deadLetterQueue`.
   * Requires `manage` on `queue`. Does nothing if no such object sends to it.
   */
  async removeReference(
    { queue, type, name }: Pick<proto.Reference, "queue" | "type" | "name">,
    options?: CallOptions,
  ): Promise<void> {
    await this.#call("AccessService/RemoveReference", { ...options, queue, type, name }, IDEMPOTENT);
  }

  // Cluster

  /** Returns the status of one node: the leader if it is known. */
  status(options?: CallOptions): Promise<proto.GetStatusResponse> {
    return this.#call("ClusterService/GetStatus", { ...options }, READ);
  }

  #call<M extends keyof UnaryRpcs>(
    method: M,
    options: Rpcs[M]["request"] & CallOptions,
    policy: Policy,
  ): Promise<Rpcs[M]["response"]> {
    const { timeout = policy.waits ? Infinity : this.#timeout, signal, ...request } = options;
    return unary(this.#nodes, method, request as Rpcs[M]["request"], policy, { timeout, signal });
  }

  async *#pages<M extends PagedRpc>(
    method: M,
    request: Rpcs[M]["request"] & CallOptions,
  ): AsyncGenerator<Rpcs[M]["response"]> {
    let pageToken = "";
    do {
      const page = await this.#call(method, Object.assign({}, request, { pageToken }), READ);
      yield page;
      pageToken = page.nextPageToken;
    } while (pageToken);
  }

  async #change(
    action: proto.ChangePackagesRequestAction,
    filter: Filter,
    options: ChangeOptions = {},
  ): Promise<Changed> {
    checkFields(options, CHANGE_OPTIONS);
    return change(filter, options.validateOnly, (page) => {
      const request = { ...options, ...page, action, timeout: options.timeout ?? this.#timeout };
      const policy = page.validateOnly ? WAIT : { ...IDEMPOTENT, waits: true };
      return this.#call("SelectionService/ChangePackages", request, policy);
    });
  }

  #resolveFailures(
    method: "FailureService/RetryFailures" | "FailureService/PurgeFailures",
    queue: string,
    { timeout, signal, validateOnly, ...selector }: FailureSelection,
  ): Promise<proto.RetryFailuresResponse> {
    const policy = validateOnly ? READ : selector.maxRevision ? IDEMPOTENT : ONCE;
    const request = { selector: { ...selector, queue }, validateOnly, timeout, signal };
    return this.#call(method, request, { ...policy, waits: true });
  }
}

/** If a retry finds nothing to delete, an earlier attempt has succeeded. */
async function deletion(call: Promise<unknown>): Promise<void> {
  try {
    await call;
  } catch (error) {
    if (!(error instanceof NotFoundError && error.outcomeUnknown)) throw error;
  }
}

function checkCancellation({ graceful, deadline, force }: CancelOptions): void {
  if (graceful && force) throw new TypeError("the options `graceful` and `force` cannot both be set");
  if (!graceful && deadline !== undefined) throw new TypeError("a deadline needs the option `graceful`");
}
