//! Tests of the proposer's queue: limits, batching, ordering and rejections.

use prost::Message;
use wharf_base::env::Env;
use wharf_machine::command::{Batch, Complete, Completion, NewPackage, Op, Submit, Tick};
use wharf_machine::version;

use super::*;
use crate::raft::common::{Member, Sink};
use crate::raft::transport::peers::{Peers, home};

#[derive(Default)]
struct Answers(Mutex<Vec<Result<Outcome, ProposeError>>>);

impl Sink for Answers {
    fn answer(&self, _: u64, result: Result<Outcome, ProposeError>) {
        self.0.lock().push(result);
    }
}

fn proposer() -> (Proposer, Arc<Answers>) {
    let (_, standing) = watch::channel(Standing::default());
    (Proposer::new(standing, Arc::default(), Arc::default()), Arc::default())
}

fn submit(payload: usize) -> Command {
    let package = NewPackage { payload: vec![0; payload].into(), ..NewPackage::default() };
    Command { op: Some(Op::Submit(Submit { packages: vec![package], atomic: false })) }
}

fn tick() -> Command {
    Command { op: Some(Op::Tick(Tick {})) }
}

fn complete(count: usize) -> Command {
    let completions = vec![Completion::default(); count];
    Command { op: Some(Op::Complete(Complete { completions, ..Complete::default() })) }
}

fn refused(answers: &Answers) -> Vec<ProposeError> {
    answers.0.lock().drain(..).map(|answer| answer.unwrap_err()).collect()
}

#[test]
fn each_rejection_has_its_own_error() {
    let (proposer, answers) = proposer();
    let send = |lane, command: &Command| proposer.send(lane, command, Responder::Sink(answers.clone(), 0));
    send(Lane::Submit, &submit(1));
    assert_eq!(refused(&answers), [ProposeError::NotLeader { leader: None }]);
    proposer.start(1);
    send(Lane::Settle, &tick());
    assert_eq!(refused(&answers), [ProposeError::NotLeader { leader: None }], "elected, but not serving yet");
    proposer.open(1);
    send(Lane::Submit, &submit(limits::MAX_COMMAND_BYTES));
    assert!(matches!(refused(&answers)[..], [ProposeError::TooLarge { .. }]));
    proposer.set_disk_full(true);
    send(Lane::Submit, &submit(1));
    assert_eq!(refused(&answers), [ProposeError::DiskFull]);
    send(Lane::Settle, &tick());
    assert_eq!(refused(&answers), [], "completions are still accepted");
    proposer.set_disk_full(false);
    (0..limits::MAX_COMMANDS_WAITING / 2).for_each(|_| send(Lane::Submit, &submit(1)));
    assert_eq!(refused(&answers), []);
    send(Lane::Submit, &submit(1));
    assert_eq!(refused(&answers), [ProposeError::Overloaded]);
    send(Lane::Settle, &tick());
    assert_eq!(refused(&answers), [], "submits leave capacity for completions");
    proposer.stop();
    let stopped = refused(&answers);
    assert_eq!(stopped.len(), limits::MAX_COMMANDS_WAITING / 2 + 2);
    assert!(stopped.iter().all(|error| *error == ProposeError::ShuttingDown));
}

#[test]
fn the_queue_is_bounded_and_completions_may_use_all_of_it() {
    let (proposer, answers) = proposer();
    proposer.open(1);
    let send = |lane, command: &Command| proposer.send(lane, command, Responder::Sink(answers.clone(), 0));
    (0..limits::MAX_COMMANDS_WAITING / 2).for_each(|_| send(Lane::Submit, &submit(1)));
    (0..limits::MAX_COMMANDS_WAITING / 2).for_each(|_| send(Lane::Settle, &tick()));
    assert_eq!(refused(&answers), []);
    send(Lane::Settle, &tick());
    assert_eq!(refused(&answers), [ProposeError::Overloaded]);
    assert_eq!(proposer.waiting(), limits::MAX_COMMANDS_WAITING);
    proposer.close();
    refused(&answers);
    proposer.open(2);
    // Fill the settle lane up to the byte limit.
    let large = submit(1 << 20);
    (0..limits::MAX_BYTES_WAITING >> 20).for_each(|_| send(Lane::Settle, &large));
    assert_eq!(refused(&answers), []);
    send(Lane::Settle, &large);
    assert_eq!(refused(&answers), [ProposeError::Overloaded]);
}

#[test]
fn a_batch_closes_at_the_byte_limit_unless_one_command_exceeds_it() {
    let (proposer, _) = proposer();
    proposer.open(1);
    let third = submit(limits::MAX_BATCH_BYTES / 3);
    (0..4).for_each(|_| proposer.send(Lane::Submit, &third, Responder::None));
    proposer.send(Lane::Submit, &submit(2 * limits::MAX_BATCH_BYTES), Responder::None);
    let mut groups = Vec::new();
    while let Some((_, group)) = proposer.take() {
        let bytes: usize = group.iter().map(|waiting| waiting.framed.len()).sum();
        assert!(bytes <= limits::MAX_BATCH_BYTES || group.len() == 1, "{bytes} bytes in {}", group.len());
        groups.push(group.len());
    }
    assert_eq!(groups, [2, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_proposal_is_unknown_after_its_deadline_or_soon_after_leadership_ends() {
    let (proposer, answers) = proposer();
    let proposer = Arc::new(proposer);
    proposer.open(1);
    let follow = || {
        proposer.send(Lane::Settle, &tick(), Responder::Sink(answers.clone(), 0));
        let (term, group) = proposer.take().expect("a command is queued");
        let (proposer, never) = (Arc::clone(&proposer), std::future::pending::<Result<_, &str>>());
        let began = Instant::now();
        tokio::spawn(async move {
            proposer.await_outcome(term, group, began + PROPOSAL_DEADLINE, never).await;
            began.elapsed().as_millis() as u64
        })
    };
    let within = |took: u64, limit: u64| (limit..limit + 10).contains(&took);
    let took = follow().await.expect("it ends");
    assert!(within(took, limits::COMMIT_DEADLINE_MS), "{took} ms");
    assert!(matches!(refused(&answers)[..], [ProposeError::Unknown { why: "the write was not committed in time" }]));
    for (end, grace) in [(Proposer::close as fn(&Proposer), limits::STEP_DOWN_GRACE_MS), (Proposer::cut_off, 0)] {
        proposer.open(1);
        let following = follow();
        tokio::task::yield_now().await;
        end(&proposer);
        let took = following.await.expect("it ends");
        assert!(within(took, grace), "{took} ms");
        assert!(matches!(refused(&answers)[..], [ProposeError::Unknown { why: "leadership ended" }]));
    }
}

#[test]
fn a_submit_that_does_not_fit_beside_completions_gets_the_next_batch() {
    let (proposer, _) = proposer();
    proposer.open(1);
    let huge = submit(limits::MAX_COMMAND_BYTES - 64);
    let result = vec![0; limits::MAX_BATCH_BYTES * 2 / 3].into();
    let completions = vec![Completion { result, ..Completion::default() }];
    let settle = Command { op: Some(Op::Complete(Complete { completions, ..Complete::default() })) };
    for _ in 0..2 {
        proposer.send(Lane::Settle, &settle, Responder::None);
        proposer.send(Lane::Settle, &settle, Responder::None);
        proposer.send(Lane::Submit, &huge, Responder::None);
        let groups: Vec<usize> = std::iter::from_fn(|| proposer.take()).map(|(_, group)| group.len()).collect();
        assert_eq!(groups, [1, 1, 1], "a completion, the submit that waited for it, and the other completion");
    }
}

#[test]
fn queued_submit_bytes_are_bounded() {
    let (proposer, answers) = proposer();
    proposer.open(1);
    let fit = limits::MAX_BYTES_WAITING / 2 / (1 << 20);
    (0..fit + 1).for_each(|_| {
        proposer.send(Lane::Submit, &submit(1 << 20), Responder::Sink(answers.clone(), 0));
    });
    assert_eq!(refused(&answers), [ProposeError::Overloaded]);
}

#[test]
fn completions_go_first_and_limit_the_bytes_of_submits() {
    let (proposer, _) = proposer();
    proposer.open(1);
    let some = submit(limits::MAX_SUBMIT_BYTES_WHILE_BUSY * 2 / 5);
    (0..20).for_each(|_| proposer.send(Lane::Submit, &some, Responder::None));
    proposer.send(Lane::Settle, &tick(), Responder::None);
    assert_eq!(proposer.take().unwrap().1.len(), 1 + 9, "a tick does not limit submits");
    proposer.send(Lane::Settle, &complete(100), Responder::None);
    let framed = rows::frame(&complete(100), 1).bytes;
    let (term, group) = proposer.take().unwrap();
    assert_eq!(term, 1);
    assert_eq!(group[0].framed, framed);
    assert_eq!(group.len(), 3, "submits fill a quarter while completions come in");
    proposer.close();
    proposer.open(2);
    assert!(proposer.take().is_none(), "nothing of a former leadership is proposed");
}

#[tokio::test(start_paused = true)]
async fn as_many_are_submitted_as_settled_while_completions_come_in() {
    let (proposer, _) = proposer();
    proposer.open(1);
    let many = |count| Command {
        op: Some(Op::Submit(Submit { packages: vec![NewPackage::default(); count], atomic: false })),
    };
    let settle = |count| proposer.send(Lane::Settle, &complete(count), Responder::None);
    const FEW: usize = 10;
    const PAUSE: Duration = Duration::from_millis(1);
    (0..20).for_each(|_| proposer.send(Lane::Submit, &many(FEW), Responder::None));
    settle(3 * FEW);
    assert_eq!(proposer.take().unwrap().1.len(), 1 + 3);
    assert!(proposer.take().is_none(), "the others wait");
    settle(FEW);
    assert_eq!(proposer.take().unwrap().1.len(), 1 + 1);
    tokio::time::advance(PAUSE).await;
    let rest = limits::SUBMITS_PER_MS_WHILE_BUSY - 4 * FEW;
    assert_eq!(proposer.take().unwrap().1.len(), rest / FEW, "the fixed rate applies if it is higher");
    tokio::time::advance(PAUSE).await;
    assert_eq!(proposer.take().unwrap().1.len(), limits::SUBMITS_PER_MS_WHILE_BUSY / FEW, "the fixed rate");
    // Credit from earlier windows is capped.
    let (proposer, _) = self::proposer();
    proposer.open(1);
    let settle = |count| proposer.send(Lane::Settle, &complete(count), Responder::None);
    (0..3).for_each(|_| settle(limits::MAX_SUBMIT_CREDIT));
    assert_eq!(proposer.take().unwrap().1.len(), 3);
    tokio::time::advance(100 * PAUSE).await;
    (0..3).for_each(|_| proposer.send(Lane::Submit, &many(limits::MAX_SUBMIT_CREDIT / 2), Responder::None));
    assert_eq!(proposer.take().unwrap().1.len(), 2);
    let (proposer, _) = self::proposer();
    proposer.open(1);
    let large = submit(2 * limits::MAX_SUBMIT_BYTES_WHILE_BUSY);
    (0..2).for_each(|_| proposer.send(Lane::Submit, &large, Responder::None));
    for _ in 0..2 {
        proposer.send(Lane::Settle, &complete(1), Responder::None);
        tokio::time::advance(PAUSE).await;
        assert_eq!(proposer.take().unwrap().1.len(), 2, "a large submit does not wait for completions to stop");
    }
}

#[tokio::test(start_paused = true)]
async fn published_packages_count_as_submitted_while_completions_come_in() {
    for busy in [true, false] {
        let (proposer, _) = proposer();
        proposer.open(1);
        proposer.send(Lane::Settle, &if busy { complete(1) } else { tick() }, Responder::None);
        assert_eq!(proposer.take().unwrap().1.len(), 1);
        proposer.queue.lock().published(Team::default(), limits::MAX_SUBMIT_CREDIT + limits::SUBMITS_PER_MS_WHILE_BUSY);
        proposer.send(Lane::Submit, &submit(1), Responder::None);
        assert_eq!(proposer.take().is_none(), busy);
        tokio::time::advance(Duration::from_millis(2)).await;
        assert_eq!(proposer.take().is_some(), busy, "the debt is repaid");
    }
}

#[tokio::test(start_paused = true)]
async fn a_teams_copies_delay_only_its_own_submits() {
    let ((proposer, _), events, docs) = (proposer(), Team::named("events"), Team::named("docs"));
    proposer.open(1);
    proposer.send(Lane::Settle, &complete(1), Responder::None);
    assert_eq!(proposer.take().unwrap().1.len(), 1);
    proposer.queue.lock().published(events, 100 * limits::MAX_SUBMIT_CREDIT);
    proposer.send_for(events, Lane::Submit, &submit(1), Responder::None);
    proposer.send_for(docs, Lane::Submit, &submit(200_000), Responder::None);
    let teams = || proposer.take().map(|(_, group)| group.iter().map(|waiting| waiting.team).collect::<Vec<_>>());
    assert_eq!([teams(), teams()], [Some(vec![docs]), None]);
    proposer.close();
    assert_eq!(proposer.waiting(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_blocked_stream_resumes_when_there_is_capacity() {
    let (proposer, _) = proposer();
    let proposer = Arc::new(proposer);
    proposer.open(1);
    (0..limits::SUBMITS_WAITING_BEFORE_HOLD).for_each(|_| proposer.send(Lane::Submit, &submit(1), Responder::None));
    let held = tokio::spawn({
        let proposer = Arc::clone(&proposer);
        async move { proposer.ready(Lane::Submit).await }
    });
    proposer.ready(Lane::Settle).await;
    tokio::task::yield_now().await;
    assert!(!held.is_finished());
    assert_eq!(proposer.take().unwrap().1.len(), limits::MAX_BATCH_COMMANDS);
    held.await.unwrap();
}

/// Otherwise the stream that is woken first would take all the capacity every time, and starve the others.
#[tokio::test]
async fn blocked_streams_resume_in_turn_and_a_call_waits_behind_only_one() {
    const CALLER: u32 = 3;
    let proposer = Arc::new(proposer().0);
    proposer.open(1);
    let send = |proposer: &Proposer| proposer.send(Lane::Submit, &submit(limits::MAX_BATCH_BYTES), Responder::None);
    while proposer.queue.lock().is_ready(Lane::Submit) {
        send(&proposer);
    }
    let (sent, mut senders) = tokio::sync::mpsc::channel(1);
    for sender in 0..=CALLER {
        let (proposer, sent) = (proposer.clone(), sent.clone());
        tokio::spawn(async move {
            loop {
                match sender {
                    CALLER => proposer.ready(Lane::Submit).await,
                    _ => proposer.ready_for_stream().await,
                }
                send(&proposer);
                sent.try_send(sender).expect("only one sender resumes");
            }
        });
    }
    tokio::task::yield_now().await;
    for sender in [0, CALLER, 1, CALLER, 2, CALLER, 0] {
        proposer.take().unwrap();
        assert_eq!(senders.recv().await, Some(sender));
    }
}

#[tokio::test]
async fn an_encoded_batch_decodes_to_its_commands() {
    let peers = Peers::new(1, Member::default(), home(1, 1), 1, Env::real());
    let stamper = Stamper::new(Arc::default(), Arc::new(peers));
    let (proposer, _) = proposer();
    proposer.open(1);
    for commands in [vec![submit(300)], vec![submit(3), tick(), submit(300)]] {
        commands.iter().for_each(|command| proposer.send(Lane::Settle, command, Responder::None));
        let (_, mut group) = proposer.take().unwrap();
        let batch = Batch::decode(encode(&stamper, &mut group)).unwrap();
        assert_eq!((u64::from(batch.min_version), batch.commands), (MIN_VERSION, commands));
    }
}

#[test]
fn rows_are_written_once_the_state_has_their_version() {
    let (proposer, _) = proposer();
    proposer.open(1);
    for (version, in_rows) in [(version::ROWS - 1, false), (version::ROWS, true)] {
        proposer.version.store(version, Ordering::Relaxed);
        proposer.send(Lane::Submit, &submit(1), Responder::None);
        let batch = Batch::decode(&proposer.take().unwrap().1[0].framed[..]).unwrap();
        assert_eq!(matches!(batch.commands[0].op, Some(Op::SubmitRows(_))), in_rows);
    }
}

#[test]
fn a_batch_closes_at_the_package_limit() {
    let (proposer, _) = proposer();
    proposer.open(1);
    (0..17).for_each(|_| proposer.send(Lane::Settle, &complete(limits::MAX_BATCH_PACKAGES / 16), Responder::None));
    assert_eq!(proposer.take().unwrap().1.len(), 16);
}

#[test]
fn a_few_small_commands_are_a_small_load_and_many_or_a_large_one_are_not() {
    for (count, command, load) in [
        (0, tick(), None),
        (10, submit(256), Some(Load::Small(10))),
        (100, submit(256), Some(Load::Large)),
        (9, complete(9), Some(Load::Small(9))),
        (1, complete(MANY_PACKAGES), Some(Load::Large)),
    ] {
        let (proposer, _) = proposer();
        proposer.open(1);
        (0..count).for_each(|_| proposer.send(Lane::Settle, &command, Responder::None));
        assert_eq!(proposer.load(), load, "{count} commands");
    }
}

#[test]
fn with_slow_commits_a_stream_delays_a_call_by_one_batch() {
    let (proposer, _) = proposer();
    proposer.open(1);
    proposer.queue.lock().is_slow = true;
    while proposer.ready_for_stream().now_or_never().is_some() {
        proposer.send(Lane::Submit, &submit(100_000), Responder::None);
    }
    proposer.send(Lane::Settle, &complete(1), Responder::None);
    proposer.take().unwrap();
    assert!(proposer.ready(Lane::Submit).now_or_never().is_some());
    proposer.send(Lane::Submit, &submit(1), Responder::None);
    proposer.take().unwrap();
    assert_eq!(proposer.waiting(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_small_submit_overtakes_another_teams_import() {
    let ((proposer, _), import, web) = (proposer(), Team::named("import"), Team::named("web"));
    proposer.open(1);
    while proposer.ready_for(import, true).now_or_never().is_some() {
        proposer.send_for(import, Lane::Submit, &submit(400_000), Responder::None);
    }
    assert!(proposer.ready_for(web, false).now_or_never().is_some());
    proposer.send_for(web, Lane::Submit, &submit(1), Responder::None);
    let small = || proposer.take().map(|(_, group)| group.iter().map(|one| one.framed.len() < 100).collect::<Vec<_>>());
    proposer.queue.lock().is_congested = true;
    assert_eq!([small(), small()], [Some(vec![true]), None], "the import waits for the entries in flight");
    proposer.queue.lock().is_congested = false;
    assert_eq!(small(), Some(vec![false, false]));
}

#[tokio::test(start_paused = true)]
async fn an_import_gets_short_spaced_entries_only_while_another_team_submits() {
    let ((proposer, _), import, web) = (proposer(), Team::named("import"), Team::named("web"));
    proposer.open(1);
    let send =
        |team, count| (0..count).for_each(|_| proposer.send_for(team, Lane::Submit, &submit(100), Responder::None));
    let taken = || proposer.take().map_or(0, |(_, group)| group.len());
    proposer.queue.lock().has_entries_in_flight = true;
    send(import, 1_000);
    assert_eq!(taken(), 1_000);

    send(web, 1);
    send(import, 1_000);
    assert_eq!([taken(), taken()], [SHARED_ENTRY_PACKAGES, 0]);
    send(web, 1);
    // The import's next command has the same position in the queue, and can be ahead.
    proposer.send_for(Team::named("app"), Lane::Submit, &submit(1), Responder::None);
    assert!((1..=2).contains(&taken()));
    sleep(Duration::from_millis(2)).await;
    assert_eq!([taken(), taken()], [SHARED_ENTRY_PACKAGES, 0], "it moves beside constant traffic");
    proposer.queue.lock().has_entries_in_flight = false;
    assert_eq!(taken(), SHARED_ENTRY_PACKAGES);

    send(import, 1);
    sleep(Duration::from_secs(10)).await;
    assert!(taken() > SHARED_ENTRY_PACKAGES && proposer.waiting() == 0);
}
