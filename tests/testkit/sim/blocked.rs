//! Counts the messages that each link dropped, held or reset, as evidence that a network fault took effect. turmoil's drops and
//! holds are read from its tracing events.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// By sender and receiver. A process has only one run.
static COUNTS: Mutex<BTreeMap<(IpAddr, IpAddr), u64>> = Mutex::new(BTreeMap::new());

/// The number of messages blocked so far in this direction.
pub fn count(from: IpAddr, to: IpAddr) -> u64 {
    COUNTS.lock().get(&(from, to)).copied().unwrap_or_default()
}

pub fn note(from: IpAddr, to: IpAddr) {
    *COUNTS.lock().entry((from, to)).or_default() += 1;
}

/// The tracing layer that counts turmoil's events.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a> + 'static>() -> impl Layer<S> {
    Counting.with_filter(filter_fn(|metadata| metadata.is_event() && metadata.target() == "turmoil"))
}

struct Counting;

impl<S: Subscriber> Layer<S> for Counting {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        if let Fields { blocked: true, from: Some(from), to: Some(to) } = fields {
            note(from.ip(), to.ip());
        }
    }
}

#[derive(Default)]
struct Fields {
    blocked: bool,
    from: Option<SocketAddr>,
    to: Option<SocketAddr>,
}

impl Visit for Fields {
    /// The message is the first field, so most events need no further parsing.
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" => self.blocked = matches!(format!("{value:?}").as_str(), "Drop" | "Hold"),
            "src" if self.blocked => self.from = format!("{value:?}").parse().ok(),
            "dst" if self.blocked => self.to = format!("{value:?}").parse().ok(),
            _ => {}
        }
    }
}
