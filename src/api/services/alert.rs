//! AlertService.

use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::authorize::Action;
use crate::api::request::context::Call;
use crate::api::request::forward::{Place, Rpc};
use crate::api::request::paging::TextPage;
use crate::api::{Core, convert, unary_service};
use crate::machine::command::{Alert, CreateAlert, DeleteAlert, Op, Report};
use crate::machine::view::AlertView;
use crate::machine::{Machine, Reply};
use crate::proto::internal::alert as stored;
use crate::proto::internal::report::Event;
use crate::proto::v1;
use crate::proto::v1::alert as public;
use crate::proto::v1::alert_service_server::AlertService;
use crate::raft::handle::Lane;

unary_service! {
    AlertService {
        async fn create_alert(CreateAlertRequest) -> CreateAlertResponse;
        async fn get_alert(GetAlertRequest) -> GetAlertResponse;
        async fn list_alerts(ListAlertsRequest) -> ListAlertsResponse;
        async fn delete_alert(DeleteAlertRequest) -> DeleteAlertResponse;
        async fn test_alert(TestAlertRequest) -> TestAlertResponse;
    }
}

/// About what an alert takes in a message.
fn alert_bytes(alert: &Alert) -> usize {
    const BESIDE: usize = 96;
    BESIDE + prost::Message::encoded_len(alert)
}

fn of_view(view: &AlertView) -> v1::Alert {
    let AlertView { alert, revision, raised, fired, last, waiting } = view.clone();
    let last_fire_time = last.map(convert::timestamp);
    v1::Alert { raised, fired, last_fire_time, waiting, revision: revision.0, ..shown(alert) }
}

/// An alert for a reader, without how it stands.
pub fn shown(alert: Alert) -> v1::Alert {
    use public::When as To;
    use stored::When as Of;
    v1::Alert {
        name: alert.name,
        when: alert.when.map(|when| match when {
            Of::PackageDied(when) => To::PackageDied(public::PackageDied { queue: when.queue, kinds: when.kinds }),
            Of::QueueDepth(when) => To::QueueDepth(public::QueueDepth { queue: when.queue, above: when.above }),
            Of::QueueAge(when) => {
                To::QueueAge(public::QueueAge { queue: when.queue, above: Some(convert::duration(when.above_ms)) })
            }
            Of::WorkerLost(when) => To::WorkerLost(public::WorkerLost { queue: when.queue }),
            Of::SubmitRefused(when) => To::SubmitRefused(public::SubmitRefused { queue: when.queue }),
            Of::NodeAlarm(when) => To::NodeAlarm(public::NodeAlarm { names: when.names }),
        }),
        queue: alert.queue,
        webhook: alert.webhook,
        ..v1::Alert::default()
    }
}

/// An alert as a client wants it; the machine checks the rest.
pub fn stored(alert: v1::Alert, at: At, problems: &mut Problems) -> Alert {
    use public::When as Of;
    use stored::When as To;
    let when = alert.when.map(|when| match when {
        Of::PackageDied(when) => To::PackageDied(stored::PackageDied { queue: when.queue, kinds: when.kinds }),
        Of::QueueDepth(when) => To::QueueDepth(stored::QueueDepth { queue: when.queue, above: when.above }),
        Of::QueueAge(when) => {
            let above = when.above.unwrap_or_default();
            let above_ms = problems.positive_ms(at, "queue_age.above", &above);
            To::QueueAge(stored::QueueAge { queue: when.queue, above_ms })
        }
        Of::WorkerLost(when) => To::WorkerLost(stored::WorkerLost { queue: when.queue }),
        Of::SubmitRefused(when) => To::SubmitRefused(stored::SubmitRefused { queue: when.queue }),
        Of::NodeAlarm(when) => To::NodeAlarm(stored::NodeAlarm { names: when.names }),
    });
    Alert { name: alert.name, when, queue: alert.queue, webhook: alert.webhook }
}

impl Rpc for v1::CreateAlertRequest {
    type Answer = v1::CreateAlertResponse;
    const PATH: &'static str = "/wharf.v1.AlertService/CreateAlert";
    const ACTION: Action = Action::ManageQueues;

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Answer, Refusal> {
        let mut problems = Problems::default();
        let alert = stored(self.alert.clone().unwrap_or_default(), At::In("alert"), &mut problems);
        problems.check()?;
        match core.propose(Lane::Settle, Op::CreateAlert(CreateAlert { alert: Some(alert) }), call).await? {
            (Reply::Alert(view), revision) => {
                Ok(v1::CreateAlertResponse { alert: Some(of_view(&view)), revision: revision.0 })
            }
            _ => Err(Refusal::Internal("a new alert was answered by something else")),
        }
    }
}

impl Rpc for v1::GetAlertRequest {
    type Answer = v1::GetAlertResponse;
    const PATH: &'static str = "/wharf.v1.AlertService/GetAlert";
    const ACTION: Action = Action::Read;

    fn place(&self) -> Place {
        if self.stale_ok { Place::Anybody } else { Place::LeaderRead }
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Answer, Refusal> {
        let (view, revision) = core.read(self.stale_ok, call, |machine| machine.alert_named(&self.name)).await?;
        Ok(v1::GetAlertResponse { alert: Some(of_view(&view?)), revision: revision.0 })
    }
}

impl Rpc for v1::ListAlertsRequest {
    type Answer = v1::ListAlertsResponse;
    const PATH: &'static str = "/wharf.v1.AlertService/ListAlerts";
    const ACTION: Action = Action::Read;

    fn place(&self) -> Place {
        if self.stale_ok { Place::Anybody } else { Place::LeaderRead }
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Answer, Refusal> {
        // A prefix of a name need not be a name.
        let prefix = self.prefix.strip_prefix("default/").unwrap_or(&self.prefix);
        let plain = Self { page_size: 0, page_token: String::new(), stale_ok: false, ..self.clone() };
        let page = TextPage::of(core, self.page_size, &self.page_token, &plain)?;
        let look = |machine: &Machine| machine.alerts_after(prefix, page.after.as_deref(), page.size + 1);
        let (mut views, revision) = core.read(self.stale_ok, call, look).await?;
        let next_page_token = page.cut(&mut views, |view| &view.alert.name, |view| alert_bytes(&view.alert));
        let alerts = views.iter().map(of_view).collect();
        Ok(v1::ListAlertsResponse { alerts, next_page_token, revision: revision.0 })
    }
}

impl Rpc for v1::DeleteAlertRequest {
    type Answer = v1::DeleteAlertResponse;
    const PATH: &'static str = "/wharf.v1.AlertService/DeleteAlert";
    const ACTION: Action = Action::ManageQueues;

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Answer, Refusal> {
        let delete = DeleteAlert { name: self.name.clone(), if_revision: self.if_revision };
        let (_, revision) = core.propose(Lane::Settle, Op::DeleteAlert(delete), call).await?;
        Ok(v1::DeleteAlertResponse { revision: revision.0 })
    }
}

impl Rpc for v1::TestAlertRequest {
    type Answer = v1::TestAlertResponse;
    const PATH: &'static str = "/wharf.v1.AlertService/TestAlert";
    const ACTION: Action = Action::ManageQueues;

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Answer, Refusal> {
        let report = Report { event: Some(Event::Test(self.name.clone())) };
        match core.propose(Lane::Settle, Op::Report(report), call).await? {
            (Reply::Alert(view), revision) => {
                Ok(v1::TestAlertResponse { alert: Some(of_view(&view)), revision: revision.0 })
            }
            _ => Err(Refusal::Internal("a test of an alert was answered by something else")),
        }
    }
}
