//! AlertService.

use wharf_base::proto::internal::alert as stored;
use wharf_base::proto::internal::report::Event;
use wharf_base::proto::v1;
use wharf_base::proto::v1::alert as public;
use wharf_base::proto::v1::alert_service_server::AlertService;
use wharf_base::types::{alarms, limits};
use wharf_machine::command::{Alert, CreateAlert, DeleteAlert, Op, Report};
use wharf_machine::view::AlertView;
use wharf_machine::{Machine, Reply};

use super::resource::{Resource, resource_rpcs};
use crate::api::admission::validate::{At, Problems};
use crate::api::errors::Refusal;
use crate::api::request::authorize::Action;
use crate::api::request::context::Call;
use crate::api::request::forward::Rpc;
use crate::api::text::cut;
use crate::api::{Core, convert, unary_service};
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

/// An alert for a reader, without how it stands.
pub fn shown(alert: Alert) -> v1::Alert {
    let Alert { name, queue, webhook, when } = alert;
    use public::When as To;
    use stored::When as Of;
    v1::Alert {
        name,
        when: when.map(|when| match when {
            Of::PackageDied(when) => To::PackageDied(public::PackageDied { queue: when.queue, kinds: when.kinds }),
            Of::QueueDepth(when) => To::QueueDepth(public::QueueDepth { queue: when.queue, above: when.above }),
            Of::QueueAge(when) => {
                To::QueueAge(public::QueueAge { queue: when.queue, above: Some(convert::duration(when.above_ms)) })
            }
            Of::WorkerLost(when) => To::WorkerLost(public::WorkerLost { queue: when.queue }),
            Of::SubmitRefused(when) => To::SubmitRefused(public::SubmitRefused { queue: when.queue }),
            Of::NodeAlarm(when) => To::NodeAlarm(public::NodeAlarm { names: when.names }),
        }),
        queue,
        webhook,
        ..v1::Alert::default()
    }
}

/// An alert as a client wants it; the machine checks the rest.
pub fn stored(alert: v1::Alert, at: At, problems: &mut Problems) -> Alert {
    let v1::Alert { name, queue, webhook, raised: _, fired: _, last_fire_time: _, waiting: _, revision: _, when } =
        alert;
    use public::When as Of;
    use stored::When as To;
    let when = when.map(|when| match when {
        Of::PackageDied(when) => To::PackageDied(stored::PackageDied { queue: when.queue, kinds: when.kinds }),
        Of::QueueDepth(when) => To::QueueDepth(stored::QueueDepth { queue: when.queue, above: when.above }),
        Of::QueueAge(when) => {
            let above = when.above.unwrap_or_default();
            let above_ms = problems.positive_ms(at, "queue_age.above", &above);
            To::QueueAge(stored::QueueAge { queue: when.queue, above_ms })
        }
        Of::WorkerLost(when) => To::WorkerLost(stored::WorkerLost { queue: when.queue }),
        Of::SubmitRefused(when) => To::SubmitRefused(stored::SubmitRefused { queue: when.queue }),
        Of::NodeAlarm(when) => To::NodeAlarm(stored::NodeAlarm { names: alarm_names(when.names, at, problems) }),
    });
    Alert { name, when, queue, webhook }
}

/// Returns alarm names in upper case. An alert on an unknown alarm would never fire, so that is a problem.
fn alarm_names(mut names: Vec<String>, at: At, problems: &mut Problems) -> Vec<String> {
    for (index, name) in names.iter_mut().enumerate() {
        if alarms::NAMES.iter().any(|known| known.eq_ignore_ascii_case(name)) {
            name.make_ascii_uppercase();
            continue;
        }
        let (name, valid) = (cut(name.clone(), limits::MAX_WORD_BYTES), alarms::NAMES.join(", "));
        let problem = format_args!("unknown alarm `{name}`; the valid names are {valid}");
        problems.bad(at, format_args!("node_alarm.names[{index}]"), problem);
    }
    names
}

impl Rpc for v1::CreateAlertRequest {
    const ACTION: Action = Action::ManageQueues;

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let alert = stored(self.alert.clone().unwrap_or_default(), At::In("alert"), &mut problems);
        problems.check()?;
        match core.propose(Lane::Settle, Op::CreateAlert(CreateAlert { alert: Some(alert) }), call).await? {
            (Reply::Alert(view), revision) => {
                Ok(v1::CreateAlertResponse { alert: Some(view.message(core)), revision: revision.0 })
            }
            _ => Err(Refusal::Internal("unexpected state machine reply to a new alert")),
        }
    }
}

impl Resource for AlertView {
    type Message = v1::Alert;

    fn get(machine: &Machine, name: &str) -> Result<Self, Refusal> {
        Ok(machine.alert_named(name)?)
    }

    fn list(machine: &Machine, prefix: &str, after: Option<&str>, count: usize) -> Vec<Self> {
        machine.alerts_after(prefix, after, count)
    }

    fn name(&self) -> &str {
        &self.alert.name
    }

    fn size_bytes(&self) -> usize {
        const BESIDE: usize = 96;
        BESIDE + prost::Message::encoded_len(&self.alert)
    }

    fn message(&self, _: &Core) -> v1::Alert {
        let AlertView { alert, revision, raised, fired, last, waiting } = self.clone();
        let last_fire_time = last.map(convert::timestamp);
        v1::Alert { raised, fired, last_fire_time, waiting, revision: revision.0, ..shown(alert) }
    }
}

resource_rpcs! {
    AlertView,
    get GetAlertRequest -> GetAlertResponse { alert },
    list ListAlertsRequest -> ListAlertsResponse { alerts },
    delete DeleteAlertRequest -> DeleteAlertResponse by DeleteAlert,
}

impl Rpc for v1::TestAlertRequest {
    const ACTION: Action = Action::ManageQueues;

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let report = Report { event: Some(Event::Test(self.name.clone())) };
        match core.propose(Lane::Settle, Op::Report(report), call).await? {
            (Reply::Alert(view), revision) => {
                Ok(v1::TestAlertResponse { alert: Some(view.message(core)), revision: revision.0 })
            }
            _ => Err(Refusal::Internal("unexpected state machine reply to a test of an alert")),
        }
    }
}
