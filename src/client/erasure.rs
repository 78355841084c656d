//! Erases packages from the queues, the history and the files of all members.

use tonic::Code;

use super::call::Repeat;
use super::{Client, Erasure, ErasureReport, ErasureStage, Error, ids};

impl Client {
    /// Erases the matching packages, and returns once no member has their data. It needs `admin`, and can take minutes.
    ///
    /// `progress` is called about once a second, and with the final report even if the erasure fails. A failed erasure can be
    /// repeated.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// let erasure = wharf_client::Erasure { all_queues: true, contains: "ann@example.com".into(), ..Default::default() };
    /// println!("erased {} packages", client.erase(erasure, |_| {}).await?.packages);
    /// # Ok(()) }
    /// ```
    pub async fn erase(
        &self,
        mut erasure: Erasure,
        mut progress: impl FnMut(&ErasureReport),
    ) -> Result<ErasureReport, Error> {
        // If the server chose the id, a retry of the first call would start a second erasure, and report that one's counts.
        if erasure.erasure_id.is_empty() {
            erasure.erasure_id = ids::mint(self.nodes.env());
        }
        loop {
            let report = self.call(Repeat::Safe, erasure.clone()).await?;
            progress(&report);
            match report.stage() {
                ErasureStage::Done => return Ok(report),
                ErasureStage::Failed => return Err(Error::refused(Code::FailedPrecondition, report.error)),
                _ => {}
            }
        }
    }
}
