//! Erases packages from the queues, the history and the files of all members.

use tonic::Code;

use super::call::Repeat;
use super::{Client, Erasure, ErasureReport, ErasureStage, Error};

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
        loop {
            let report = self.call(Repeat::Safe, erasure.clone()).await?;
            progress(&report);
            match report.stage() {
                ErasureStage::Done => return Ok(report),
                ErasureStage::Failed => return Err(Error::refused(Code::FailedPrecondition, report.error)),
                _ => erasure.erasure_id = report.erasure_id,
            }
        }
    }
}
