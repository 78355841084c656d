//! [`Client`] methods for schedules, which submit a package at recurring times.

use wharf_base::proto::v1::{
    CreateScheduleRequest, DeleteScheduleRequest, GetScheduleRequest, ListSchedulesRequest, PauseScheduleRequest,
    ResumeScheduleRequest, TriggerScheduleRequest,
};

use super::call::{Repeat, pages};
use super::error::malformed;
use super::queues::unless_conditional;
use super::{Client, Error, PackageRef, Schedule};

fn some(schedule: Option<Schedule>) -> Result<Schedule, Error> {
    schedule.ok_or_else(|| malformed("the schedule is missing"))
}

impl Client {
    /// Creates a schedule. If one with this name differs, it is updated with `replace`, and else the call fails with
    /// `SCHEDULE_EXISTS`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use wharf_client::{Client, NewPackage};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use wharf_client::{Schedule, schedule::When};
    ///
    /// let schedule = Schedule {
    ///     name: "report".into(),
    ///     when: Some(When::Cron("0 9 * * MON-FRI".into())),
    ///     time_zone: "Europe/Berlin".into(),
    ///     package: Some(NewPackage::new("reports", "daily")),
    ///     ..Default::default()
    /// };
    /// println!("{:?}", client.create_schedule(schedule, true).await?.next_times);
    /// # Ok(()) }
    /// ```
    pub async fn create_schedule(&self, schedule: Schedule, replace: bool) -> Result<Schedule, Error> {
        let response = self
            .call(Repeat::Safe, CreateScheduleRequest { schedule: Some(schedule), replace, ..Default::default() })
            .await?;
        self.warn(&response.warnings);
        some(response.schedule)
    }

    /// Returns a schedule, or fails with `SCHEDULE_NOT_FOUND`.
    pub async fn get_schedule(&self, name: &str) -> Result<Schedule, Error> {
        some(self.call(Repeat::Read, GetScheduleRequest { name: name.to_owned(), stale_ok: false }).await?.schedule)
    }

    /// Returns the schedules whose names start with `prefix`.
    pub async fn list_schedules(&self, prefix: &str) -> Result<Vec<Schedule>, Error> {
        pages(|page_token| async move {
            let request = ListSchedulesRequest { prefix: prefix.to_owned(), page_token, ..Default::default() };
            let page = self.call(Repeat::Read, request).await?;
            Ok((page.schedules, page.next_page_token))
        })
        .await
    }

    /// Deletes a schedule. Its packages are not affected.
    pub async fn delete_schedule(&self, name: &str, if_revision: Option<u64>) -> Result<(), Error> {
        self.call(Repeat::IfNotApplied, DeleteScheduleRequest { name: name.to_owned(), if_revision }).await.map(drop)
    }

    /// Stops a schedule from creating packages.
    pub async fn pause_schedule(&self, name: &str, if_revision: Option<u64>) -> Result<Schedule, Error> {
        let request = PauseScheduleRequest { name: name.to_owned(), if_revision };
        some(self.call(unless_conditional(if_revision), request).await?.schedule)
    }

    /// Resumes a schedule at its next occurrence.
    pub async fn resume_schedule(&self, name: &str, if_revision: Option<u64>) -> Result<Schedule, Error> {
        let request = ResumeScheduleRequest { name: name.to_owned(), if_revision };
        some(self.call(unless_conditional(if_revision), request).await?.schedule)
    }

    /// Creates the schedule's package now. It is not retried after an unknown outcome.
    pub async fn trigger_schedule(&self, name: &str) -> Result<PackageRef, Error> {
        let response = self.call(Repeat::IfNotApplied, TriggerScheduleRequest { name: name.to_owned() }).await?;
        Ok(PackageRef { queue: response.queue, id: response.id })
    }
}
