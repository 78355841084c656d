//! Searches a node's history, and reads the payloads and logs that it has recorded.

use super::call::Repeat;
use super::{Client, Error, HistoryMatches, HistorySearch, JobHistories, JobHistoryQuery};

impl Client {
    /// Returns a page of the packages that match. A page can be empty although it has a `next_page_token`.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// let search = wharf_client::HistorySearch { queue: "mail".into(), contains: "4142".into(), ..Default::default() };
    /// println!("{} matches", client.search_history(search).await?.entries.len());
    /// # Ok(()) }
    /// ```
    pub async fn search_history(&self, search: HistorySearch) -> Result<HistoryMatches, Error> {
        self.call(Repeat::Read, search).await
    }

    /// Returns the payload, attempts and logs of the jobs that have had an id, newest first.
    ///
    /// ```no_run
    /// # async fn example(client: wharf_client::Client) -> Result<(), wharf_client::Error> {
    /// let query = wharf_client::JobHistoryQuery { queue: "mail".into(), id: "welcome-7".into(), ..Default::default() };
    /// for run in client.get_job_history(query).await?.jobs.iter().flat_map(|job| &job.runs) {
    ///     print!("{}", run.log);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn get_job_history(&self, query: JobHistoryQuery) -> Result<JobHistories, Error> {
        self.call(Repeat::Read, query).await
    }
}
