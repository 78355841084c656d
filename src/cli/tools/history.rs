//! What `wharf history` and `wharf logs` share: the choice of a node, and explanations of what its history lacks.

use wharf_client::{Client, History, HistoryGap, JobHistory, Omission};

use crate::input::args::Target;
use crate::output;

/// The node to read from: `--at` if it is given, and otherwise `--addr`.
pub fn target(at: &Option<String>, target: &Target) -> Target {
    target.at(if at.is_some() { at.as_slice() } else { &target.addr })
}

pub fn client(at: &Option<String>, to: &Target) -> anyhow::Result<Client> {
    Ok(target(at, to).builder().follow_leader(at.is_none()).build()?)
}

/// Why a payload or a log is missing.
pub fn reason(omission: Omission) -> Option<&'static str> {
    Some(match omission {
        Omission::Unspecified => return None,
        Omission::NotRecorded => {
            "not recorded: the queue did not have `history_details` then, or the record has expired"
        }
        Omission::NotCaptured => {
            "not captured: the lease ended without an outcome, or the worker does not capture logs"
        }
        Omission::TooLarge => "too large: only payloads of up to 64 KiB are recorded",
        Omission::InGap => "in a gap of this node's history; another node may have it (see --at)",
    })
}

/// When the job was submitted.
pub fn submitted(job: &JobHistory) -> String {
    job.package.as_ref().and_then(|package| package.create_time).and_then(output::time).unwrap_or_default()
}

pub fn note_gap(gap: &HistoryGap) {
    let time = gap.time.and_then(output::time).unwrap_or_default();
    let HistoryGap { from_revision, to_revision, .. } = gap;
    output::note(format_args!(
        "history is missing for revisions {from_revision} to {to_revision} (detected at {time}); another node may have them, see --at"
    ));
}

/// Explains a missing result, if the queue does not exist or does not record all that was asked for.
pub async fn note_settings(client: &Client, queue: &str, needs_details: bool) {
    let settings = match client.get_queue(queue).await {
        Ok(found) => found.settings.unwrap_or_default(),
        Err(error) if error.is_not_found() => return output::note(format_args!("queue `{queue}` does not exist")),
        // This is only a hint.
        Err(_) => return,
    };
    match settings.history() {
        _ if settings.history_details() => {}
        _ if needs_details => output::note(format_args!(
            "queue `{queue}` records no payloads or logs; to enable that: wharf queue update {queue} --history-details"
        )),
        History::All | History::Unspecified => {}
        History::Failures => output::note(format_args!(
            "queue `{queue}` records only failures; to record all packages: wharf queue update {queue} --history all"
        )),
        History::None => output::note(format_args!(
            "queue `{queue}` records no history; to enable it: wharf queue update {queue} --history all"
        )),
    }
}
