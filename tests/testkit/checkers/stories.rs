//! A compact text notation for histories ("stories"), used by the checkers' tests.

use std::collections::BTreeMap;

use crate::history::{Answer, Crossing, Event, Fault, History, Incident, Key, Record, Settlement, Verdict};

/// Parses one event per line, one second apart. Packages are in queue `q` unless they name another, as in `a/1`. The first word
/// is `who`, and `w@2500` also sets the time in milliseconds.
///
/// ```text
/// c submit 1 [reply=a] [forward=a]     c ok|duplicate|refused|unknown 1
/// c cancel 1                  c cancelled 1 accepted|refused|unknown      c called 1 COMPLETED|NONE [#5] [by=w#5] [rev=7]
/// w attach s epoch=1          w deliver 1 #5 attempt=1 [session=s] [until=9]     w begin 1 #5
/// w end 1 #5 done [makes=a/2,a/3]      w settled 1 #5 done accepted      w lost 1 #5
/// w extended 1 #5 accepted [until=9]   w exit      t fault w killed
/// c read 1 COMPLETED #5 attempts=1 by=w#5     c read 1 READY asked=2500000     c last 1 NONE [rev=7] [asof=8]
/// c explained 1 READY NO_WORKERS,BEHIND rev=7
/// x watching 1                x watched 1 READY LEASED #5 rev=7 [p=3] [by=w]     x upto 9
/// w used private/a idle=2000 [asked=2500000] [gone]
/// k purge READY,DEAD|ALL      k purged accepted [n=2]       k listed 1=READY,2=DEAD|NONE
/// p publish 1 a,b [breaks=kind]      p published 1 accepted     p published 1 refused [why=VALIDATION_FAILED]
/// l listening 4               l heard 1 rev=5
/// k kept 1=1,2=2|NONE         (how many lines each package has)
/// d apply m one,two           d applied m accepted [rev=4]      d declared one=m,two=m|NONE rev=5 [asked=2500000]
/// c set n 5|NONE [if=3]       c wasset n accepted [rev=4] [why=REVISION_MISMATCH]
/// c got n 5|NONE [rev=4] [asked=2500000]      x told n 5|NONE rev=4
/// a alerted NAME 1,2|NONE since=3 [asof=8]        a alerted NAME 1|NONE of=losses|refusals [from=2500000]
/// a crossed NAME +12@5,-3@8|NONE    (raised with 12 READY packages at revision 5)     a crossed NAME +@5    (an age alert)
/// m up                        m down [code=3]
/// t state node-1 ab at=5 [broken=why]
/// ```
pub(crate) fn story(text: &str) -> History {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let records = lines.zip(1..).map(|(line, second)| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let event = event(&words[1..]).unwrap_or_else(|| panic!("not a valid event: {line}"));
        let (who, at_ms) = words[0].split_once('@').unwrap_or((words[0], ""));
        let at_ms = at_ms.parse::<u64>().unwrap_or(second * 1_000);
        Record { at_us: at_ms * 1_000, who: who.to_owned(), event }
    });
    History::new(records.collect())
}

fn package(word: &str) -> Key {
    let (queue, id) = word.rsplit_once('/').unwrap_or(("q", word));
    Key::new(queue, id)
}

/// Parses `a=1,b=2`. `NONE` gives an empty map.
fn pairs(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(word, value)| (word.to_owned(), value.to_owned())).collect()
}

fn crossing(text: &str) -> Option<Crossing> {
    let (ready, revision) = text.strip_prefix(['+', '-'])?.split_once('@')?;
    Some(Crossing { raised: text.starts_with('+'), ready: ready.parse().ok(), revision: revision.parse().ok()? })
}

fn event(words: &[&str]) -> Option<Event> {
    let key = || words.get(1).map(|word| package(word));
    // The name of an attribute, a node or a publish.
    let name = || words.get(1).map(|word| (*word).to_owned());
    let value = || words.get(2).filter(|value| **value != "NONE").map(|value| (*value).to_owned());
    let fence = || words.iter().find_map(|word| word.strip_prefix('#')?.parse().ok());
    let named = |name: &str| words.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    let text = |name: &str| named(name).unwrap_or_default().to_owned();
    let number = |name: &str| named(name).and_then(|text| text.parse::<u64>().ok());
    let revision = || number("rev").unwrap_or_default();
    let until = || number("until").unwrap_or_default() * 1_000_000;
    let asked = || number("asked").unwrap_or_default();
    let settlement = |word: &str| match word {
        "done" => Some(Settlement::Done),
        "fail" => Some(Settlement::Fail),
        "release" => Some(Settlement::Release),
        _ => None,
    };
    let verdict = |word: &str| match word {
        "accepted" => Some(Verdict::Accepted),
        "refused" => Some(Verdict::Refused),
        "unknown" => Some(Verdict::Unknown),
        _ => None,
    };
    let answered = |answer| Some(Event::Submitted { key: key()?, answer, reason: String::new() });
    let read = |last| {
        let state = Some(words.get(2)?.to_string()).filter(|state| state != "NONE");
        Some(Event::Read {
            key: key()?,
            state,
            attempts: number("attempts").unwrap_or_default() as u32,
            fence: fence().unwrap_or_default(),
            result: text("by"),
            asked_us: asked(),
            revision: revision(),
            as_of: number("asof").unwrap_or_default(),
            last,
        })
    };
    match words[0] {
        "submit" => Some(Event::Submit { key: key()?, reply_to: text("reply"), forward_to: text("forward") }),
        "ok" => answered(Answer::Ok),
        "duplicate" => answered(Answer::Duplicate),
        "refused" => answered(Answer::Refused),
        "unknown" => answered(Answer::Unknown),
        "cancel" => Some(Event::Cancel { key: key()? }),
        "cancelled" => Some(Event::Cancelled { key: key()?, verdict: verdict(words.get(2)?)?, reason: String::new() }),
        "called" => Some(Event::Called {
            key: key()?,
            state: value(),
            fence: fence().unwrap_or_default(),
            result: text("by"),
            revision: revision(),
        }),
        "attach" => {
            let epoch = number("epoch")?;
            Some(Event::Attached { session: name()?, epoch, again: epoch > 1 })
        }
        "deliver" => Some(Event::Delivered {
            key: key()?,
            fence: fence()?,
            attempt: number("attempt")? as u32,
            session: named("session").unwrap_or("s").to_owned(),
            runs_out_us: until(),
        }),
        "begin" => Some(Event::Begin { key: key()?, fence: fence()? }),
        "end" => {
            let children = named("makes").into_iter().flat_map(|made| made.split(',')).map(package).collect();
            Some(Event::End { key: key()?, fence: fence()?, settlement: settlement(words.get(3)?)?, children })
        }
        "extended" => {
            let (verdict, runs_out_us) = (verdict(words.get(3)?)?, until());
            Some(Event::Extended { key: key()?, fence: fence()?, verdict, runs_out_us, reason: String::new() })
        }
        "settled" => {
            let (settlement, verdict) = (settlement(words.get(3)?)?, verdict(words.get(4)?)?);
            Some(Event::Settled { key: key()?, fence: fence()?, settlement, verdict, reason: String::new() })
        }
        "lost" => Some(Event::Lost { key: key()?, fence: fence()?, why: String::new() }),
        "exit" => Some(Event::Exited),
        "fault" => {
            let fault = match *words.get(2)? {
                "killed" => Fault::Killed,
                "frozen" => Fault::Frozen,
                "cut_off" => Fault::CutOff,
                "drained" => Fault::Drained,
                "healed" => Fault::Healed,
                _ => return None,
            };
            Some(Event::Fault { target: words.get(1)?.to_string(), fault })
        }
        "watching" => Some(Event::Watching { revision: words.get(1)?.parse().ok()? }),
        "upto" => Some(Event::WatchedUpTo { revision: words.get(1)?.parse().ok()? }),
        "watched" => Some(Event::Watched {
            key: key()?,
            revision: number("rev")?,
            from: words.get(2).filter(|state| **state != "NONE").map_or(String::new(), |state| state.to_string()),
            state: words.get(3)?.to_string(),
            fence: fence().unwrap_or_default(),
            priority: number("p").unwrap_or_default() as u32,
            worker: text("by"),
        }),
        "explained" => {
            let reasons = words.get(3)?.split(',').filter(|reason| *reason != "NONE").map(str::to_owned).collect();
            Some(Event::Explained { key: key()?, state: value()?, reasons, revision: number("rev")? })
        }
        "used" => {
            let there = !words.contains(&"gone");
            Some(Event::Used { queue: name()?, idle_ms: number("idle")?, asked_us: asked(), there })
        }
        "purge" => {
            let states = words.get(1)?.split(',').filter(|state| *state != "ALL").map(str::to_owned).collect();
            Some(Event::Purge { queue: "q".to_owned(), states })
        }
        "purged" => {
            let (verdict, count) = (verdict(words.get(1)?)?, number("n").unwrap_or_default());
            Some(Event::Purged { queue: "q".to_owned(), verdict, count, reason: String::new() })
        }
        "listed" => Some(Event::Listed { queue: "q".to_owned(), packages: pairs(words.get(1)?) }),
        "publish" => {
            let queues = words.get(2)?.split(',').map(str::to_owned).collect();
            Some(Event::Publish { subject: "news".to_owned(), id: name()?, queues, breaks: text("breaks") })
        }
        "published" => Some(Event::Published { id: name()?, verdict: verdict(words.get(2)?)?, reason: text("why") }),
        "listening" => Some(Event::Listening { revision: words.get(1)?.parse().ok()? }),
        "heard" => Some(Event::Heard { id: name()?, revision: number("rev")? }),
        "kept" => {
            let lines = pairs(words.get(1)?).into_iter().filter_map(|(id, lines)| Some((id, lines.parse().ok()?)));
            Some(Event::Kept { queue: "q".to_owned(), lines: lines.collect() })
        }
        "apply" => {
            let parts = words.get(2)?.split(',').map(str::to_owned).collect();
            Some(Event::Apply { id: name()?, parts })
        }
        "applied" => {
            let verdict = verdict(words.get(2)?)?;
            Some(Event::Applied { id: name()?, verdict, revision: revision(), reason: String::new() })
        }
        "declared" => {
            Some(Event::Declared { parts: pairs(words.get(1)?), revision: number("rev")?, asked_us: asked() })
        }
        "set" => Some(Event::Set { name: name()?, value: value(), if_revision: number("if") }),
        "wasset" => {
            let verdict = verdict(words.get(2)?)?;
            Some(Event::WasSet { name: name()?, verdict, revision: revision(), reason: text("why") })
        }
        "got" => Some(Event::Got { name: name()?, value: value(), revision: revision(), asked_us: asked() }),
        "told" => Some(Event::AttributeWatched { name: name()?, value: value(), revision: number("rev")? }),
        "alerted" => Some(Event::Alerted {
            name: name()?,
            of: match named("of") {
                Some("losses") => Incident::WorkerLost,
                Some("refusals") => Incident::SubmitRefused,
                _ => Incident::PackageDied,
            },
            queue: "q".to_owned(),
            from_us: number("from").unwrap_or_default(),
            since: number("since").unwrap_or_default(),
            as_of: number("asof").unwrap_or_default(),
            counts: value().iter().flat_map(|counts| counts.split(',')).map_while(|count| count.parse().ok()).collect(),
        }),
        "crossed" => {
            let firings = value().iter().flat_map(|firings| firings.split(',')).map(crossing).collect::<Option<_>>()?;
            Some(Event::Crossed { name: name()?, queue: "q".to_owned(), firings })
        }
        "up" => Some(Event::Up),
        "down" => Some(Event::Down { code: number("code").unwrap_or_default() as u32 }),
        "state" => Some(Event::State {
            node: name()?,
            index: number("at")?,
            hash: value()?,
            broken: named("broken").map(str::to_owned).into_iter().collect(),
        }),
        "read" => read(false),
        "last" => read(true),
        _ => None,
    }
}
