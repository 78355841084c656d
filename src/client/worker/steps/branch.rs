//! The concurrent branches of a handler, which decide whether a call handles a failure.
//!
//! `join!(a, async { b.await; c.await })` polls its calls exactly like `join!(a, b); c.await`, where `c` may compensate for `a`.
//! A branch is therefore known only if the handler marks it.

use futures::FutureExt;

use super::failure::misuse;
use super::scheduler::Tick;
use crate::{Delivery, Failure};

tokio::task_local! {
    static PATH: Path;
}

/// The branches around a call, outermost first, each as the time at which it began.
#[derive(Clone, Default)]
pub(super) struct Path(Vec<Tick>);

impl Path {
    pub fn current() -> Self {
        PATH.try_with(Self::clone).unwrap_or_default()
    }

    /// Whether code here can know of a failure in `failed` at the time `at`. Another branch that had already begun cannot.
    pub fn follows(&self, failed: &Self, at: Tick) -> bool {
        self.0.iter().all(|branch| *branch > at || failed.0.contains(branch))
    }
}

impl Delivery {
    /// Marks `branch` as independent of the code that runs beside it, so that its calls do not make a failure there
    /// [final](Self::step). Use it for the branches of `join!`, `join_all` and `FuturesUnordered` that make several calls.
    ///
    /// ```no_run
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// let invoice = job.branch(async {
    ///     job.step("render", || async { Ok(()) }).await?;
    ///     job.step("mail", || async { Ok(()) }).await
    /// });
    /// let (shipped, invoiced) = tokio::join!(job.step("ship", || async { Ok(()) }), invoice);
    /// shipped.and(invoiced) // If `ship` has failed, the next attempt runs it again.
    /// # }
    /// ```
    pub async fn branch<T>(&self, branch: impl Future<Output = T>) -> T {
        let mut path = Path::current();
        path.0.extend(self.execution().ok().map(|execution| execution.scheduler.lock().tick()));
        PATH.scope(path, branch).await
    }

    /// Runs the [branches](Self::branch) until one ends, and returns its index and value, or its failure. The same branch wins
    /// in every run. The others are dropped: their functions stop, they take no message, and their children are cancelled.
    /// A branch that ends with a [cancellation](Failure::is_cancelled) lets the others clean up first.
    ///
    /// `select!` races branches of different types, but drops the losers also during a cancellation.
    ///
    /// ```no_run
    /// # async fn example(job: wharf_client::Delivery) -> Result<(), wharf_client::Failure> {
    /// let (index, comment) = job.first(["approve", "reject"].map(|name| job.wait_signal(name, None))).await?;
    /// # Ok(()) }
    /// ```
    pub fn first<T, B>(
        &self,
        branches: impl IntoIterator<Item = B>,
    ) -> impl Future<Output = Result<(usize, T), Failure>>
    where
        B: Future<Output = Result<T, Failure>>,
    {
        let numbered = |(index, branch)| Box::pin(self.branch(branch).map(move |outcome| (index, outcome)));
        let mut branches: Vec<_> = branches.into_iter().enumerate().map(numbered).collect();
        async move {
            if branches.is_empty() {
                return Err(self.stop(misuse("`first` needs at least one branch".into())));
            }
            loop {
                let ((index, outcome), _, others) = futures::future::select_all(branches).await;
                if others.is_empty() || !Result::as_ref(&outcome).is_err_and(Failure::is_cancelled) {
                    return Ok((index, outcome?));
                }
                branches = others;
            }
        }
    }
}
