//! `AlertService`: creates, reads, deletes and tests alerts, and validates their webhooks.

use wharf_base::proto::internal::alert as stored;
use wharf_base::proto::internal::report::Event;
use wharf_base::proto::v1;
use wharf_base::proto::v1::alert as public;
use wharf_base::types::{Webhook, alarms, limits};
use wharf_machine::command::{Alert, CreateAlert, DeleteAlert, Op, Report};
use wharf_machine::view::AlertView;
use wharf_machine::{Machine, Reply};

use super::resource::{Resource, resource_rpcs};
use crate::api::admission::validate::{At, Problems};
use crate::api::convert;
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Method, Rpc};
use crate::api::text::cut;
use crate::raft::handle::Lane;

pub const METHODS: &[Method] = &[
    Method::unary::<v1::CreateAlertRequest>(),
    Method::unary::<v1::GetAlertRequest>(),
    Method::unary::<v1::ListAlertsRequest>(),
    Method::unary::<v1::DeleteAlertRequest>(),
    Method::unary::<v1::TestAlertRequest>(),
];

/// Validates and converts an alert. The state machine checks the rest.
pub fn stored(core: &Core, alert: v1::Alert, at: At, problems: &mut Problems) -> Result<Alert, Refusal> {
    let v1::Alert {
        name,
        queue,
        webhook,
        webhook_headers,
        webhook_secret,
        raised: _,
        fired: _,
        last_fire_time: _,
        waiting: _,
        revision: _,
        when,
    } = alert;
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
    let mut alert = Alert { name, when, queue, webhook, webhook_headers, webhook_secret };
    if let Ok(existing) = core.raft.view(|machine| machine.alert_named(&alert.name)) {
        restore_secrets(&mut alert, &existing.alert);
    }
    check_webhook(&alert, at, problems);
    Ok(alert)
}

const REDACTED: &str = Webhook::REDACTED;

/// Fills in redacted values, but never sends them to another URL.
fn restore_secrets(alert: &mut Alert, existing: &Alert) {
    if alert.webhook != existing.webhook && alert.webhook != Webhook::redact(&existing.webhook) {
        return;
    }
    alert.webhook.clone_from(&existing.webhook);
    if alert.webhook_secret == REDACTED && !existing.webhook_secret.is_empty() {
        alert.webhook_secret.clone_from(&existing.webhook_secret);
    }
    for (name, value) in alert.webhook_headers.iter_mut().filter(|(_, value)| *value == REDACTED) {
        existing.webhook_headers.get(name).inspect(|stored| value.clone_from(stored));
    }
}

/// The problems never quote a value.
fn check_webhook(alert: &Alert, at: At, problems: &mut Problems) {
    const RESERVED: [&str; 7] =
        ["host", "connection", "content-length", "transfer-encoding", "upgrade", "te", "expect"];
    const UNKNOWN: &str = "is redacted, and no alert with this name and URL has a value for it; give the real value";
    let Alert { webhook, webhook_headers: headers, webhook_secret: secret, .. } = alert;
    if webhook.contains(REDACTED) {
        problems.bad(at, "webhook", UNKNOWN);
    } else if webhook.is_empty() && !(headers.is_empty() && secret.is_empty()) {
        problems.bad(at, "webhook", "is required with `webhook_headers` or `webhook_secret`");
    }
    if secret == REDACTED {
        problems.bad(at, "webhook_secret", UNKNOWN);
    } else if !secret.is_empty() && !(16..=limits::MAX_IDENTIFIER_BYTES).contains(&secret.len()) {
        problems.bad(at, "webhook_secret", format_args!("must be 16 to {} bytes", limits::MAX_IDENTIFIER_BYTES));
    }
    let bytes: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
    if headers.len() > limits::MAX_WEBHOOK_HEADERS || bytes > 2 * limits::MAX_WEBHOOK_BYTES {
        let (count, bytes) = (limits::MAX_WEBHOOK_HEADERS, 2 * limits::MAX_WEBHOOK_BYTES);
        return problems.bad(at, "webhook_headers", format_args!("must be at most {count} headers and {bytes} bytes"));
    }
    for (name, value) in headers {
        let Ok(name) = http::HeaderName::try_from(name) else {
            problems.bad(at, "webhook_headers", "has an invalid header name");
            continue;
        };
        let field = format!("webhook_headers[{name}]");
        if RESERVED.contains(&name.as_str()) || name.as_str().starts_with("wharf-") {
            problems.bad(at, field, "is set by Wharf");
        } else if value == REDACTED {
            problems.bad(at, field, UNKNOWN);
        } else if http::HeaderValue::try_from(value).is_err() {
            problems.bad(at, field, "must not contain line breaks or other control characters");
        }
    }
}

/// Returns alarm names in upper case. An alert on an unknown alarm would never fire, so that is a problem.
fn alarm_names(mut names: Vec<String>, at: At, problems: &mut Problems) -> Vec<String> {
    for (index, name) in names.iter_mut().enumerate() {
        if alarms::NAMES.iter().any(|known| known.eq_ignore_ascii_case(name)) {
            name.make_ascii_uppercase();
            continue;
        }
        let (name, valid) = (cut(name.clone(), limits::MAX_IDENTIFIER_BYTES), alarms::NAMES.join(", "));
        let problem = format!("unknown alarm `{name}`; the valid names are {valid}");
        problems.bad(at, format_args!("node_alarm.names[{index}]"), problem);
    }
    names
}

impl Rpc for v1::CreateAlertRequest {
    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let alert = stored(core, self.alert.clone().unwrap_or_default(), At::In("alert"), &mut problems)?;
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

    fn destination(&self) -> &str {
        &self.alert.queue
    }

    fn size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 96;
        OVERHEAD_BYTES + prost::Message::encoded_len(&self.alert)
    }

    fn message(&self, _: &Core) -> v1::Alert {
        let AlertView { alert, revision, raised, fired, last, waiting } = self.clone();
        let last_fire_time = last.map(convert::timestamp);
        v1::Alert { raised, fired, last_fire_time, waiting, revision: revision.0, ..convert::alert(alert) }
    }
}

resource_rpcs! {
    AlertView,
    get GetAlertRequest -> GetAlertResponse { alert },
    list ListAlertsRequest -> ListAlertsResponse { alerts },
    delete DeleteAlertRequest -> DeleteAlertResponse by DeleteAlert,
}

impl Rpc for v1::TestAlertRequest {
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
