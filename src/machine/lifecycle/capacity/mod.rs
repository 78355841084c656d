//! The rules of capacity: queue limits, quotas and the cluster's budgets (`docs/adr/0038`).
//!
//! This is what happens to a job whose queue is in a quota of 10 MiB, and whose handler adds large children:
//!
//! 1. **The limit.** A submit is new work, so it must fit below every limit. `plan` adds up the packages of the request and
//!    checks the limits of their queues and the cluster's `budget`. `submits` applies the `quotas`. At 10 MiB, the producer
//!    gets a retryable error.
//! 2. **The ceiling.** Once the job is accepted, it must be able to finish, so its steps, children and result may exceed the limit.
//!    `growth` states what each command adds, and `ceilings` compares that with a higher threshold, here 40 MiB.
//! 3. **Parking.** At the ceiling, `parking` refuses the completion and ends the lease without counting an attempt. The job is
//!    SCHEDULED, with a claim that records the space that it needed.
//! 4. **The backlog.** The other jobs of its kind may do their work only to be refused too. If the queue has `park_backlog`,
//!    `backlog` parks them with the same claim before they start.
//! 5. **Back.** The workers of the children's queue free space. `parking` reserves that for the oldest parked job and makes it
//!    READY. Its handler runs again, and this time the completion is accepted.
//!
//! Handlers that cannot be parked are kept below the ceiling by `depth`. `margins` has the rules of machine versions up to 6.

mod backlog;
mod budget;
pub mod ceilings;
mod depth;
mod growth;
pub mod margins;
mod parking;
pub mod plan;
pub mod quotas;
pub mod submits;
