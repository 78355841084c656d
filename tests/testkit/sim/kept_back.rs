//! Messages that are dropped, held or answered with a reset, by link: what shows that a cut hit somebody. turmoil tells of its own
//! in its log.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

/// How many, by who sent them and who should have got them. Of this process, which has one run.
static COUNTS: Mutex<BTreeMap<(IpAddr, IpAddr), u64>> = Mutex::new(BTreeMap::new());

/// How many there were so far on this way.
pub fn count(from: IpAddr, to: IpAddr) -> u64 {
    COUNTS.lock().get(&(from, to)).copied().unwrap_or_default()
}

/// One more.
pub fn note(from: IpAddr, to: IpAddr) {
    *COUNTS.lock().entry((from, to)).or_default() += 1;
}

/// Counts them; part of the run's subscriber.
pub fn layer<S: Subscriber + for<'a> LookupSpan<'a> + 'static>() -> impl Layer<S> {
    Counting.with_filter(filter_fn(|metadata| metadata.is_event() && metadata.target() == "turmoil"))
}

struct Counting;

impl<S: Subscriber> Layer<S> for Counting {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut told = Told::default();
        event.record(&mut told);
        if let Told { kept_back: true, from: Some(from), to: Some(to) } = told {
            note(from.ip(), to.ip());
        }
    }
}

#[derive(Default)]
struct Told {
    kept_back: bool,
    from: Option<SocketAddr>,
    to: Option<SocketAddr>,
}

impl Visit for Told {
    /// The message comes first; of most events the rest is not read.
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" => self.kept_back = matches!(format!("{value:?}").as_str(), "Drop" | "Hold"),
            "src" if self.kept_back => self.from = format!("{value:?}").parse().ok(),
            "dst" if self.kept_back => self.to = format!("{value:?}").parse().ok(),
            _ => {}
        }
    }
}
