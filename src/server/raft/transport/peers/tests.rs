//! Tests of the peer table.

use super::*;

const REACHABLE: Duration = Duration::from_millis(limits::PEER_REACHABLE_MS);

fn peers() -> Arc<Peers> {
    let own = Member { incarnation: 11, ..Member::default() };
    Arc::new(Peers::new(1, own, home(1, 11), 1, Env::real()))
}

fn from_two() -> pb::Envelope {
    pb::Envelope {
        cluster_id: Bytes::from_static(&[3; 16]),
        from_node: 2,
        from_incarnation: 22,
        to_node: 1,
        to_incarnation: 11,
        ..pb::Envelope::default()
    }
}

#[test]
fn a_request_for_another_node_is_refused() {
    let peers = peers();
    assert_eq!(peers.check(Some(from_two())).unwrap(), 2);
    assert_eq!(peers.cluster_id(), [3; 16].as_slice());
    let other_node = pb::Envelope { to_node: 3, ..from_two() };
    let other_cluster = pb::Envelope { cluster_id: Bytes::from_static(&[4; 16]), ..from_two() };
    let before_wipe = pb::Envelope { to_incarnation: 10, ..from_two() };
    for bad in [other_node, other_cluster, before_wipe] {
        assert_eq!(peers.check(Some(bad)).unwrap_err().code(), tonic::Code::FailedPrecondition);
    }
    let members = [(2, Member { incarnation: 22, ..Member::default() })];
    peers.set_members(7, members.iter().map(|(node, member)| (*node, member, true)));
    for known_at in [0, 3, 7] {
        let wiped = pb::Envelope { from_incarnation: 23, known_at, ..from_two() };
        assert!(peers.check(Some(wiped)).unwrap_err().message().contains("wharf cluster replace 2"));
    }
    let replaced = pb::Envelope { from_incarnation: 23, known_at: 8, ..from_two() };
    assert_eq!(peers.check(Some(replaced)).unwrap(), 2, "this node is behind");
    assert_eq!(peers.check(Some(from_two())).unwrap(), 2);
}

#[test]
fn the_envelope_has_the_index_of_the_membership_that_lists_this_incarnation() {
    let peers = peers();
    let own = |incarnation| [(1, Member { incarnation, ..Member::default() })];
    let known_at = |members: &[(NodeId, Member)]| {
        peers.set_members(9, members.iter().map(|(node, member)| (*node, member, true)));
        peers.envelope(2, 22).known_at
    };
    assert_eq!(known_at(&own(11)), 9);
    assert_eq!(known_at(&own(10)), 0, "it was wiped, and replays an old membership");
    assert_eq!(known_at(&[]), 0);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_responded_recently_is_reachable() {
    let peers = peers();
    peers.set_members(1, [(1, &Member::default(), true), (2, &Member::default(), true)].into_iter());
    let reachable = || peers.members().iter().map(|peer| peer.reachable).collect::<Vec<_>>();
    assert_eq!(reachable(), [true, false], "only this node");
    peers.record_response(2, 0, None);
    tokio::time::advance(Duration::from_millis(limits::PEER_REACHABLE_MS - 1)).await;
    assert_eq!(reachable(), [true, true]);
    tokio::time::advance(Duration::from_millis(1)).await;
    assert_eq!(reachable(), [true, false]);
}

#[test]
fn a_broken_stream_is_reported_and_a_closed_one_is_not() {
    let peers = peers();
    let stream = peers.inbound(2);
    assert!(peers.has_stream_from(2));
    drop(stream);
    assert!(!peers.has_stream_from(2));
    assert_eq!(peers.take_lost(), None);
    let mut stream = peers.inbound(2);
    stream.broke();
    drop(stream);
    assert_eq!(peers.take_lost(), Some(2));
}

/// Nodes 1 to 3, of which node 2 has answered as process 7 at this position.
fn after_an_answer(position: pb::Position) -> Arc<Peers> {
    let peers = peers();
    let members = [1, 2, 3]
        .map(|node| (node, Member { peer_addr: format!("n{node}"), incarnation: 11 * node, ..Member::default() }));
    peers.set_members(1, members.iter().map(|(node, member)| (*node, member, true)));
    let process = Some(pb::Process { id: 7, position: Some(position), stale_token: 0 });
    peers.record_response(2, 22, Some(pb::Health { process, ..pb::Health::default() }));
    peers
}

#[tokio::test(start_paused = true)]
async fn a_member_keeps_its_place_while_it_answers() {
    let peers = after_an_answer(pb::Position::default());
    let from = |id| Some(pb::Envelope { sender: Some(pb::Process { id, ..pb::Process::default() }), ..from_two() });
    peers.introduced(2, 8, Member { peer_addr: "copy".into(), incarnation: 22, ..Member::default() }, false);
    assert!(peers.check(from(7)).is_ok() && peers.check(from(8)).is_err());
    assert_eq!(peers.addresses_to_probe(2, REACHABLE, Some("configured")), ["n2"]);
    assert_eq!(peers.members()[1].advertised, None);
    tokio::time::advance(REACHABLE).await;
    assert!(peers.check(from(8)).is_ok());
    assert_eq!(peers.addresses_to_probe(2, REACHABLE, Some("configured")), ["n2", "configured", "copy"]);
}

#[test]
fn a_member_is_reminded_of_its_position_and_abstains_unless_every_quorum_includes_the_other() {
    let position = pb::Position { term: 3, index: 9 };
    let reminder = |voters| Some(pb::Acknowledged { position: Some(position), voters });
    let peers = after_an_answer(position);
    assert_eq!([22, 23].map(|incarnation| peers.envelope(2, incarnation).acknowledged), [reminder(3), None]);
    for (theirs, own, is_stale) in [(2, 2, false), (3, 2, true), (2, 1, true), (2, 3, true)] {
        let peers = after_an_answer(position);
        peers.set_members(2, peers.members().iter().map(|peer| (peer.node, &peer.member, peer.node <= own)));
        peers.compare(reminder(theirs));
        assert_eq!(peers.eligibility.state().is_stale(), is_stale, "{theirs} and {own} voters");
    }
}
