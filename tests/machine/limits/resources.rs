//! Limits of routes, topologies, publishes and attributes.

use wharf_base::proto::internal::alert::{PackageDied, When};
use wharf_base::types::limits::MAX_ALERTS;
use wharf_machine::Meta;
use wharf_machine::command::{Alert, Batch, Command};

use super::*;

#[test]
fn declarations_per_topology() {
    let mut harness = setup();
    let queues = |count: usize| (0..count).map(|n| CreateQueue { name: format!("d{n}"), settings: None }).collect();
    let declare = |count: usize, routes| {
        Op::ApplyTopology(ApplyTopology { queues: queues(count), routes, ..ApplyTopology::default() })
    };
    let one_route = vec![route("r", Pattern::Exact("x".into()))];
    assert_bad(one(&mut harness, declare(MAX_DECLARED, one_route)), "topology");
    // With `mail`, this is one more than `max_queues`.
    assert!(matches!(one(&mut harness, declare(MAX_DECLARED, Vec::new())), Err(Reject::TooManyQueues { .. })));
    assert_ok(one(&mut harness, declare(MAX_DECLARED - 1, Vec::new())));

    let died = |n: usize| Alert {
        name: format!("a{n}"),
        when: Some(When::PackageDied(PackageDied::default())),
        queue: "mail".into(),
        ..Alert::default()
    };
    let alerts = |from: usize, to: usize| {
        Op::ApplyTopology(ApplyTopology { alerts: (from..to).map(died).collect(), ..ApplyTopology::default() })
    };
    assert_ok(one(&mut harness, alerts(0, MAX_ALERTS)));
    assert_ok(one(&mut harness, alerts(0, MAX_ALERTS)));
    let rejected = one(&mut harness, alerts(MAX_ALERTS, MAX_ALERTS + 1));
    assert!(matches!(rejected, Err(Reject::TooManyAlerts { .. })), "{rejected:?}");
}

/// Each queue names the previous one as its dead-letter queue. `benches/machine.rs` measures the time.
#[test]
fn the_longest_dead_letter_chain_is_accepted() {
    let harness = setup();
    let queue = |n: usize| {
        let next = if n > 0 { format!("d{}", n - 1) } else { String::new() };
        let settings = QueueSettings { dead_letter_queue: Some(next), ..QueueSettings::default() };
        CreateQueue { name: format!("d{n}"), settings: Some(settings) }
    };
    let chain = ApplyTopology { queues: (0..MAX_DECLARED - 1).map(queue).collect(), ..ApplyTopology::default() };
    let differences = harness.machine.compare_topology(&chain).expect("the chain is valid");
    assert_eq!(differences.len(), MAX_DECLARED - 1);
}

/// Each queue has its own route. `benches/machine.rs` measures the time.
#[test]
fn many_queues_expire_together() {
    const HALF: usize = 4_900;
    let mut harness = setup();
    for begin in [0, HALF] {
        let settings = QueueSettings { expire_after_idle_ms: Some(1_000), ..QueueSettings::default() };
        let queue = |n: usize| CreateQueue { name: format!("q{n}"), settings: Some(settings.clone()) };
        let lead =
            |n: usize| Route { queue: format!("q{n}"), ..route(&format!("r{n}"), Pattern::Exact(format!("s{n}"))) };
        let (queues, routes) = (begin..begin + HALF).map(|n| (queue(n), lead(n))).unzip();
        assert_ok(one(&mut harness, Op::ApplyTopology(ApplyTopology { queues, routes, ..ApplyTopology::default() })));
    }
    let mut machine = harness.machine;
    for second in 1..=12 {
        let commands = vec![Command { op: Some(Op::Tick(Tick {})) }];
        let batch = Batch { min_version: 1, ticks: second * 1_000, wall: harness.wall, commands };
        let meta = Meta { index: machine.summary().applied_index + 1, term: 1 };
        machine.apply(meta, &batch).expect("tick");
    }
    assert_eq!(machine.summary().queues, 1);
}

fn attribute(name: String, value: usize) -> Attribute {
    Attribute { name, value: vec![b'v'; value].into(), ..Attribute::default() }
}

fn set(attribute: Attribute) -> Op {
    Op::SetAttribute(SetAttribute { attribute: Some(attribute), if_revision: None })
}

#[test]
fn attribute_field_sizes() {
    let mut harness = setup();
    assert_ok(one(&mut harness, set(attribute(long(MAX_ATTRIBUTE_NAME_BYTES), MAX_ATTRIBUTE_BYTES))));
    assert_bad(one(&mut harness, set(attribute(long(MAX_ATTRIBUTE_NAME_BYTES + 1), 0))), "name");
    assert_bad(one(&mut harness, set(attribute(String::new(), 0))), "name");
    assert_bad(one(&mut harness, set(attribute("a b".into(), 0))), "name");
    assert_bad(one(&mut harness, set(attribute("a".into(), MAX_ATTRIBUTE_BYTES + 1))), "value");
    let typed = |bytes| set(Attribute { content_type: long(bytes), ..attribute("t".into(), 0) });
    assert_ok(one(&mut harness, typed(MAX_IDENTIFIER_BYTES)));
    assert_bad(one(&mut harness, typed(MAX_IDENTIFIER_BYTES + 1)), "content_type");
    let labelled = |count: usize| {
        let labels = (0..count).map(|n| (format!("k{n}"), String::new())).collect();
        set(Attribute { labels, ..attribute("l".into(), 0) })
    };
    assert_ok(one(&mut harness, labelled(MAX_LABELS)));
    assert_bad(one(&mut harness, labelled(MAX_LABELS + 1)), "labels");
}

#[test]
fn attribute_count_and_total_size() {
    let full = |answer| assert!(matches!(answer, Err(Reject::AttributesFull { .. })), "{answer:?}");
    let mut harness = setup();
    let all = |bytes: usize, count: usize| (0..count).map(move |n| set(attribute(format!("a{n:05}"), bytes))).collect();
    let applied = harness.apply(all(1, MAX_ATTRIBUTES)).unwrap_or_else(|why| panic!("{why}"));
    assert!(applied.outcomes.iter().all(|outcome| outcome.result.is_ok()));
    full(one(&mut harness, set(attribute("one more".replace(' ', "-"), 1))));
    assert_ok(one(&mut harness, set(attribute("a00007".into(), 2))));
    assert_ok(one(&mut harness, Op::DeleteAttribute(DeleteAttribute { name: "a00007".into(), if_revision: None })));
    assert_ok(one(&mut harness, set(attribute("b".into(), 1))));

    let mut harness = self::setup();
    let most = MAX_ATTRIBUTES_BYTES / (MAX_ATTRIBUTE_BYTES + 6);
    let applied = harness.apply(all(MAX_ATTRIBUTE_BYTES, most)).unwrap_or_else(|why| panic!("{why}"));
    assert!(applied.outcomes.iter().all(|outcome| outcome.result.is_ok()));
    full(one(&mut harness, set(attribute("b".into(), MAX_ATTRIBUTE_BYTES))));
    // Overwriting an attribute frees its old size.
    assert_ok(one(&mut harness, set(attribute("a00003".into(), MAX_ATTRIBUTE_BYTES))));
}

fn route(name: &str, pattern: Pattern) -> Route {
    Route { name: name.into(), pattern: Some(pattern), queue: "mail".into(), ..Route::default() }
}

fn create_route(harness: &mut Harness, route: Route) -> Result<Reply, Reject> {
    one(harness, Op::CreateRoute(CreateRoute { route: Some(route) }))
}

#[test]
fn route_field_sizes() {
    let mut harness = setup();
    let exact = |bytes| Pattern::Exact(long(bytes));
    assert_ok(create_route(&mut harness, route("a", exact(MAX_SUBJECT_BYTES))));
    assert_bad(create_route(&mut harness, route("b", exact(MAX_SUBJECT_BYTES + 1))), "route.exact");
    let regex = |bytes| Pattern::Regex(long(bytes));
    assert_ok(create_route(&mut harness, route("c", regex(MAX_REGEX_BYTES))));
    assert_bad(create_route(&mut harness, route("d", regex(MAX_REGEX_BYTES + 1))), "route.regex");
    let large = Pattern::Regex(format!("a{{{MAX_REGEX_PROGRAM_BYTES}}}"));
    assert_bad(create_route(&mut harness, route("e", large)), "route.regex");
    let kinds = |count| Route { kinds: vec!["k".into(); count], ..route("f", exact(1)) };
    assert_bad(create_route(&mut harness, kinds(MAX_KINDS_PER_ROUTE + 1)), "route.kinds");
    assert_ok(create_route(&mut harness, kinds(MAX_KINDS_PER_ROUTE)));
    let publish = |subject: String| {
        Op::Publish(Publish { subject, package: Some(package("p")), queues: vec!["mail".into()], unrouted_ok: false })
    };
    assert_ok(one(&mut harness, publish(long(MAX_SUBJECT_BYTES))));
    assert_bad(one(&mut harness, publish(long(MAX_SUBJECT_BYTES + 1))), "subject");
}

#[test]
fn route_count() {
    let mut harness = setup();
    let create = |n: usize| {
        let regex = n < MAX_REGEX_ROUTES;
        let pattern = if regex { Pattern::Regex(format!("^r{n}$")) } else { Pattern::Exact(format!("r{n}")) };
        Op::CreateRoute(CreateRoute { route: Some(route(&format!("r{n}"), pattern)) })
    };
    let applied = harness.apply((0..MAX_ROUTES).map(create).collect()).unwrap_or_else(|why| panic!("{why}"));
    assert!(applied.outcomes.iter().all(|outcome| outcome.result.is_ok()));
    for (pattern, limit) in [(Pattern::Regex("a".into()), MAX_REGEX_ROUTES), (Pattern::Exact("a".into()), MAX_ROUTES)] {
        let rejected = create_route(&mut harness, route("more", pattern));
        assert!(matches!(rejected, Err(Reject::TooManyRoutes { .. })), "{limit}: {rejected:?}");
    }
    let publish = Publish { subject: "r7".into(), package: Some(package("p")), queues: Vec::new(), unrouted_ok: false };
    assert_ok(one(&mut harness, Op::Publish(publish)));
}

#[test]
fn queues_per_publish() {
    let mut harness = setup();
    let names: Vec<String> = (0..=MAX_PACKAGES_PER_SUBMIT).map(|n| format!("q{n}")).collect();
    let ops = names.iter().map(|name| create(name, QueueSettings::default())).collect();
    harness.apply(ops).unwrap_or_else(|why| panic!("{why}"));
    let publish = |id: &str, queues: &[String]| {
        Op::Publish(Publish {
            subject: "s".into(),
            package: Some(package(id)),
            queues: queues.to_vec(),
            unrouted_ok: false,
        })
    };
    let bytes = MAX_PUBLISH_BYTES / 64;
    let large = |count: usize| {
        let package = NewPackage { payload: vec![0; bytes].into(), ..package(&format!("large{count}")) };
        Op::Publish(Publish {
            subject: "s".into(),
            package: Some(package),
            queues: names[..count].to_vec(),
            unrouted_ok: false,
        })
    };
    assert_ok(one(&mut harness, large(64)));
    assert_bad(one(&mut harness, large(65)), "package.payload");
    assert_bad(one(&mut harness, publish("a", &names)), "subject");
    assert_ok(one(&mut harness, publish("b", &names[1..])));
}

/// Results forwarded to many queues. Completions past one command's limit are rejected, and succeed when they are resent.
#[test]
fn copies_of_forwarded_results() {
    let mut harness = setup();
    let names: Vec<String> = (0..=MAX_PACKAGES_PER_SUBMIT).map(|n| format!("q{n}")).collect();
    let queues = names.iter().map(|name| create(name, QueueSettings::default()));
    let routes = names.iter().map(|name| {
        let route = Route { queue: name.clone(), ..route(name, Pattern::Exact("s".into())) };
        Op::CreateRoute(CreateRoute { route: Some(route) })
    });
    harness.apply(queues.chain(routes).collect()).unwrap_or_else(|why| panic!("{why}"));
    let ids = ["a", "b", "c"];
    assert_ok(one(&mut harness, Op::OpenSession(OpenSession { max_in_flight: 3, ..hello("w1") })));
    let packages = ids.map(|id| NewPackage { forward_to: "s".into(), ..package(id) });
    assert_ok(one(&mut harness, Op::Submit(Submit { packages: packages.into(), atomic: true })));
    let complete = |harness: &mut Harness, ids: &[&str], bytes: usize| {
        let completion = |id: &&str| {
            let fence = harness.machine.package("mail", id).expect("the package exists").fence.0;
            let result = vec![b'r'; bytes].into();
            Completion { queue: "mail".into(), id: (*id).into(), fence, result, ..Completion::default() }
        };
        let completions = ids.iter().map(completion).collect();
        match one(harness, Op::Complete(Complete { speaker: None, completions })) {
            Ok(Reply::Settled(each)) => each,
            other => panic!("{other:?}"),
        }
    };
    let rejected = complete(&mut harness, &ids, 1);
    assert!(
        matches!(&rejected[0], Err(Reject::BadField { field, .. }) if field == "completions[0].result"),
        "{rejected:?}"
    );
    assert_ok(one(&mut harness, Op::DeleteRoute(DeleteRoute { name: names[0].clone(), if_revision: None })));
    let rejected = complete(&mut harness, &ids[..1], MAX_PUBLISH_BYTES / MAX_PACKAGES_PER_SUBMIT + 1);
    assert!(matches!(rejected[0], Err(Reject::BadField { .. })), "{rejected:?}");
    // The second completion may overshoot the limit, and the third is rejected.
    assert!(matches!(complete(&mut harness, &ids, 1)[..], [Ok(()), Ok(()), Err(Reject::TooManyCopies)]));
    assert!(matches!(complete(&mut harness, &ids[2..], 1)[..], [Ok(())]));
    assert_eq!(harness.machine.queue(&names[1]).expect("the queue exists").ready, 3);
}
