// The fields of the API's messages that the console uses, in their ProtoJSON form. See proto/wharf/v1.
// 64-bit integers, timestamps, durations and bytes are all strings. Only the type checker reads this file.

/**
 * @typedef {{ scheduled: string, ready: string, leased: string, completed: string, dead: string, cancelled: string,
 *   deadLetters: string, readyDeadLetters?: string, stranded: string,
 *   expired: string, bytes: string, oldestReadyAge?: string, workers: string, submitRate: number,
 *   completeRate: number, failRate: number, timeToDrain?: string, groups: string, pausedGroups: string, resumeTime?: string,
 *   throttled: boolean, retrying: string, suspended: string }} Stats
 * @typedef {{ deadLetterQueue: string, groupConcurrency: number, groupRateLimit?: RateLimit,
 *   groups?: { limits: Record<string, GroupLimits> }, [setting: string]: unknown }} Settings
 * @typedef {{ name: string, settings: Settings, paused: boolean, sealed: boolean, ended: boolean, stats: Stats,
 *   revision: string, unservedKinds: string[], drift?: Drift[] }} Queue
 * @typedef {{ setting: string, actual: string, declared: Record<string, string> }} Drift
 * @typedef {{ cause: string, message: string, summary: string, code: string, time?: string, worker: string }} Failure
 * @typedef {{ queue: string, id: string, kind: string, payload: string, contentType: string,
 *   labels: Record<string, string>, priority: number, notBefore?: string, expireTime?: string, maxAttempts: number,
 *   replyTo: string, forwardTo: string, state: string, attempts: number, fence: string, worker: string,
 *   session: string, leaseExpireTime?: string, createTime?: string, finishTime?: string, checkpoint: string,
 *   result: string, resultContentType: string, resultEvicted: boolean, movedTo: string, lastFailure?: Failure,
 *   unrunnable?: string,
 *   createRevision: string, revision: string, redacted: boolean, groupKey: string, uniqueKey: string, batch: string,
 *   inputs: Input[], progress?: { fraction: number, message: string, time?: string }, suspended: boolean }} Package
 * @typedef {{ name: string, type: string, status: string, value: string, contentType: string, error: string,
 *   errorCode: string, createTime?: string, finishTime?: string, dueTime?: string, signal: string,
 *   child?: { queue: string, id: string }, order: number, attempts: number, childCode: string,
 *   undo?: boolean }} Step
 * @typedef {Partial<{ queue: string, originQueue: string, allQueues: boolean, ids: string[], states: string[],
 *   conditions: string[], kind: string, labels: Record<string, string>, groupKey: string, batch: string,
 *   schedule: string, errorContains: string, errorPattern: string, since: string, until: string, failedSince: string,
 *   failedUntil: string }>} Filter
 * @typedef {{ package: Package, preview?: string, payloadBytes?: string, condition?: string, originQueue?: string,
 *   error?: string, original?: Identity }} FoundPackage
 * @typedef {{ queue: string, id: string, createTime?: string }} Identity
 * @typedef {{ package: NewPackage, differences: string[] }} Resubmission
 * @typedef {{ package: Package, original?: Identity, retriable: boolean, stranded: boolean,
 *   resubmission?: Resubmission }} Job
 * @typedef {{ queue: string, id: string, error: { message: string } }} Skipped
 * @typedef {{ queue: string, id: string, completed: boolean, result: string, resultContentType: string,
 *   resultOmitted: boolean }} Input
 * @typedef {{ queue: string, kind: string, payload: string, contentType: string, labels: Record<string, string>,
 *   priority?: number, groupKey: string, uniqueKey: string, delay?: string, ttl?: string, replyTo: string,
 *   forwardTo: string, maxAttempts?: number, uniquePerKind?: boolean,
 *   debounce?: { delay: string, maxWait?: string } }} NewPackage
 * @typedef {{ name: string, cron?: string, every?: string, timeZone: string, package: NewPackage, overlap: string,
 *   paused: boolean, nextTimes: string[], lastId: string, lastTime?: string, fired: string, skipped: string,
 *   missed: string, failed: string, lastError: string, revision: string, redacted: boolean,
 *   unrunnable?: string, lastQueue: string, owner: string, suspended: boolean }} Schedule
 * @typedef {{ name: string, status: string, callbackQueue: string, callbackId: string, total: string, pending: string,
 *   completed: string, dead: string, cancelled: string, expired: string, createTime?: string, finishTime?: string,
 *   expireAfterIdle?: string, awaitedDead: string }} Batch
 * @typedef {{ count: number, period: string, burst: number }} RateLimit
 * @typedef {{ concurrency?: number, rateLimit?: RateLimit }} GroupLimits
 * @typedef {{ key: string, ready: string, scheduled: string, leased: string, dead: string, limits?: GroupLimits,
 *   paused: boolean, resumeTime?: string, throttled: boolean }} Group
 * @typedef {{ fence: string, worker: string, beginTime?: string, endTime?: string, state: string, cause: string,
 *   charged: boolean, failure?: Failure, runDuration?: string, number: number }} Attempt
 * @typedef {{ package: Package, attempts: Attempt[], resubmission?: Resubmission }} HistoryEntry
 * @typedef {{ fromRevision: string, toRevision: string, time: string }} Gap
 * @typedef {{ attempt: Attempt, log?: string, droppedLogBytes?: string, logOmission?: string }} Run
 * @typedef {{ package: Package, payloadOmission: string, runs: Run[], gaps: Gap[], hasEarlierRuns: boolean,
 *   resubmission?: Resubmission }} JobHistory
 * @typedef {{ worker: string, session: string, status: string, queues: string[], kinds: string[],
 *   labels: Record<string, string>, maxInFlight: number, concurrency: number, leased: number, leasedBytes: string,
 *   openTime?: string, otherQueues: boolean }} Worker
 * @typedef {{ node: string, clientAddr: string, adminAddr: string, voter: boolean, reachable: boolean,
 *   lag?: string, roundTrip?: string, priority: number, standby: boolean, standbyLag?: string }} Member
 * @typedef {{ name: string, message: string, since?: string, remedy: string }} Alarm
 * @typedef {{ node: string, version: string, leader: string, term: string, appliedIndex: string, members: Member[],
 *   disk?: { freeBytes: string, totalBytes: string, status: string }, alarms: Alarm[], uptime?: string,
 *   revision: string, waiting: string, time?: string, packagesBytes: string, memoryBudgetBytes: string,
 *   payloadBytes: string, machineVersion: number }} Status
 * @typedef {{ node: string, status?: Status, error: string }} NodeReport
 * @typedef {{ time: string, submitRate: number, completeRate: number, failRate: number, scheduled: string,
 *   ready: string, leased: string, dead: string }} Sample
 * @typedef {{ queue: string, pattern: string, count: string, partial: boolean, firstTime?: string, lastTime?: string,
 *   ids: string[], message: string, originQueue: string }} FailureGroup
 * @typedef {{ name: string, exact?: string, glob?: string, regex?: string, queue: string, kinds: string[],
 *   labels: Record<string, string>, priority?: number, ttl?: string, alternate: boolean }} Route
 * @typedef {{ queue?: string, above?: string, kinds?: string[], names?: string[] }} Trigger
 * @typedef {{ name: string, packageDied?: Trigger, queueDepth?: Trigger, queueAge?: Trigger, workerLost?: Trigger,
 *   submitRefused?: Trigger, nodeAlarm?: Trigger, queue: string, webhook: string, raised: boolean, fired: string,
 *   lastFireTime?: string }} Alert
 * @typedef {{ pattern: string, maxPackages?: string, maxBytes?: string, maxQueues?: string,
 *   usage: { packages: string, bytes: string, queues: string, exhausted: string, problem: string,
 *   remedy: string } }} Quota
 * @typedef {{ pattern: string, ceilingBytes?: string, memoryCeilingBytes: string, parked: string,
 *   submitRate?: RateLimit }} QuotaPolicy
 * @typedef {{ name: string, required: boolean, missed: string }} RoutePolicy
 * @typedef {{ type: string, name: string, owner: string, suspended: boolean, ownerExpired: boolean }} Reference
 * @typedef {{ enabled: boolean, principal: string, allow: string[] }} Auth
 * @typedef {{ revision: string }} Changed
 */

/**
 * The response of each RPC.
 * @typedef {{
 *   "AccessService/ListReferences": { references: Reference[], nextPageToken: string },
 *   "AlertService/ListAlerts": { alerts: Alert[], nextPageToken: string },
 *   "AuthService/GetAuth": Auth,
 *   "BatchService/DeleteBatch": Changed & { batch: Batch },
 *   "BatchService/GetBatch": { batch: Batch },
 *   "BatchService/ListBatches": { batches: Batch[], nextPageToken: string },
 *   "BatchService/SealBatch": Changed,
 *   "CapacityService/ListQuotaPolicies": { policies: QuotaPolicy[] },
 *   "CapacityService/ListRoutePolicies": { policies: RoutePolicy[] },
 *   "ClusterService/GetStatus": Status,
 *   "GroupService/ListGroups": { groups: Group[], total: string },
 *   "GroupService/PauseGroup": Changed,
 *   "GroupService/ResumeGroup": Changed,
 *   "GroupService/UpdateGroup": Changed,
 *   "HistoryService/GetJobHistory": { jobs: JobHistory[], coveredRevision: string },
 *   "HistoryService/SearchHistory": { entries: HistoryEntry[], nextPageToken: string, node: string, gaps: Gap[],
 *     oldestTime?: string, examined: string, withoutPayload: string, leftOutQueues: boolean },
 *   "InspectService/FindPackages": { packages: Package[] },
 *   "InspectService/GetActivity": { samples: Sample[] },
 *   "InspectService/GetWorker": { worker: Worker, packages: Package[] },
 *   "InspectService/ListAttempts": { attempts: Attempt[] },
 *   "InspectService/ListNodes": { nodes: NodeReport[], node: string },
 *   "InspectService/SearchQueues": { queues: Queue[], count: string, total: Stats },
 *   "JobService/GetJob": Job,
 *   "JobService/RetryJob": Changed,
 *   "PackageService/CancelPackage": Changed & { package: Package },
 *   "PackageService/ExplainPackage": { state: string, reasons: { code: string, why: string, remedy: string }[] },
 *   "PackageService/GetPackage": { package: Package },
 *   "PackageService/ListHistory": { entries: HistoryEntry[], nextPageToken: string, gaps: Gap[] },
 *   "PackageService/RetryPackage": Changed,
 *   "PackageService/Submit": Changed & { results: { id: string, duplicate: boolean, error?: { message: string } }[] },
 *   "QueueService/CreateQueue": Changed & { queue: Queue },
 *   "QueueService/DeleteQueue": Changed,
 *   "QueueService/DrainWorker": Changed & { worker: Worker },
 *   "QueueService/GetQueue": { queue: Queue },
 *   "QueueService/ListWorkers": { workers: Worker[], nextPageToken: string },
 *   "QueueService/PauseQueue": Changed,
 *   "QueueService/ResumeQueue": Changed,
 *   "QueueService/UpdateQueue": Changed,
 *   "QuotaService/ListQuotas": { quotas: Quota[] },
 *   "RouteService/ListRoutes": { routes: Route[], nextPageToken: string },
 *   "ScheduleService/CreateSchedule": Changed & { schedule: Schedule, warnings?: string[] },
 *   "ScheduleService/DeleteSchedule": Changed,
 *   "ScheduleService/GetSchedule": { schedule: Schedule },
 *   "ScheduleService/ListSchedules": { schedules: Schedule[], nextPageToken: string },
 *   "ScheduleService/PauseSchedule": Changed,
 *   "ScheduleService/ResumeSchedule": Changed,
 *   "ScheduleService/TriggerSchedule": Changed & { id: string, duplicate: boolean },
 *   "SelectionService/ChangePackages": Changed & { count: string, skipped: string, skippedPackages: Skipped[],
 *     nextPageToken: string, withUndos: string, undos: string },
 *   "SelectionService/CountPackages": { count: string, revision: string },
 *   "SelectionService/GroupFailures": { groups: { group: FailureGroup, filter: Filter, nextAttemptTime?: string }[],
 *     partial: boolean, revision: string },
 *   "SelectionService/SearchPackages": { packages: FoundPackage[], nextPageToken: string, revision: string },
 *   "StepService/ListSteps": { steps: Step[] },
 *   "StepService/SignalPackage": Changed & { duplicate: boolean },
 *   "WorkflowService/EndSleep": Changed & { ended: boolean },
 *   "WorkflowService/RequestCancellation": Changed & { package: Package },
 *   "WorkflowService/RetryFromStep": Changed & { forgotten: number },
 *   "WorkflowService/SendMessage": Changed & { duplicate: boolean },
 * }} Responses
 */

/**
 * A page lives until the path changes. `view` is called again whenever data or the query string changes.
 * @typedef {{ title: string, view: () => import("./dom.js").Child }} Page
 */

export {};
