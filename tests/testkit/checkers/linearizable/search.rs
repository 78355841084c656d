//! A generic linearizability search: finds an order of concurrent calls that respects real time and that a sequential model
//! allows. This is Wing and Gong's algorithm, with Lowe's cache of visited states.

use std::collections::HashSet;
use std::hash::Hash;

/// The sequential specification of an object.
pub trait Model {
    type State: Clone + Eq + Hash;
    type Op;

    /// The states to which `op`, with its outcome, can lead. Empty if it is impossible in `state`.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Vec<Self::State>;
}

/// An operation that took effect at some time between `from` and `until`.
#[derive(Clone, Debug)]
pub struct Call<Op> {
    pub op: Op,
    pub from: u64,
    /// None if the outcome is unknown: it took effect at any later time, or never.
    pub until: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// A valid order exists.
    Order,
    /// There is none.
    None,
    /// The search was cut off.
    Undecided,
}

/// The most calls per object. Each is one bit of a `u128`.
pub const MAX_CALLS: usize = 128;
/// The most states that one search visits.
pub const MAX_VISITS: usize = 200_000;

/// Looks for an order, beginning in `state`.
pub fn search<M: Model>(model: &M, state: M::State, calls: &[Call<M::Op>]) -> Found {
    if calls.len() > MAX_CALLS {
        return Found::Undecided;
    }
    let must = calls.iter().zip(0..).filter(|(call, _)| call.until.is_some());
    let must: u128 = must.map(|(_, place): (_, u32)| 1 << place).sum();
    let mut tried: HashSet<(u128, M::State)> = HashSet::new();
    let mut open = vec![(0_u128, state)];
    while let Some((done, state)) = open.pop() {
        if done & must == must {
            return Found::Order;
        }
        if !tried.insert((done, state.clone())) {
            continue;
        }
        if tried.len() > MAX_VISITS {
            return Found::Undecided;
        }
        // A call that began after another had ended cannot be ordered before it.
        let waiting = || calls.iter().enumerate().filter(|(place, _)| done & (1 << place) == 0);
        let first_end = waiting().filter_map(|(_, call)| call.until).min().unwrap_or(u64::MAX);
        for (place, call) in waiting().filter(|(_, call)| call.from <= first_end) {
            for next in model.step(&state, &call.op) {
                open.push((done | 1 << place, next));
            }
        }
    }
    Found::None
}

#[cfg(test)]
mod tests {
    use stateright::semantics::register::{Register, RegisterOp, RegisterRet};
    use stateright::semantics::{ConsistencyTester, LinearizabilityTester};

    use super::super::super::super::rng::Rng;
    use super::*;

    /// A read/write register.
    struct Cell;

    #[derive(Clone, Copy, Debug)]
    enum Op {
        Write(u8),
        Read(u8),
    }

    impl Model for Cell {
        type State = u8;
        type Op = Op;

        fn step(&self, state: &u8, op: &Op) -> Vec<u8> {
            match op {
                Op::Write(value) => vec![*value],
                Op::Read(value) => (value == state).then_some(*state).into_iter().collect(),
            }
        }
    }

    type Tester = LinearizabilityTester<u8, Register<u8>>;

    /// A small random history of three threads, and whether stateright finds it linearizable. Half of the reads return the
    /// register's current value, and the others a random one.
    fn draw(seed: u64) -> (Vec<Call<Op>>, bool) {
        let mut rng = Rng::new(seed);
        let mut tester = Tester::new(Register(0));
        let (mut calls, mut pending) = (Vec::<Call<Op>>::new(), [None::<usize>; 3]);
        let mut held = 0;
        for now in 1..=6 + rng.below(8) {
            let thread = rng.below(3) as u8;
            match pending[thread as usize].take() {
                None => {
                    let op = if rng.coin() { Op::Write(rng.below(3) as u8) } else { Op::Read(0) };
                    let event = match op {
                        Op::Write(value) => RegisterOp::Write(value),
                        Op::Read(_) => RegisterOp::Read,
                    };
                    tester.on_invoke(thread, event).unwrap();
                    pending[thread as usize] = Some(calls.len());
                    calls.push(Call { op, from: now, until: None });
                }
                Some(place) => {
                    calls[place].until = Some(now);
                    let event = match &mut calls[place].op {
                        Op::Write(value) => {
                            held = *value;
                            RegisterRet::WriteOk
                        }
                        Op::Read(value) => {
                            *value = if rng.coin() { held } else { rng.below(3) as u8 };
                            RegisterRet::ReadOk(*value)
                        }
                    };
                    tester.on_return(thread, event).unwrap();
                }
            }
        }
        // A read without a response reveals nothing.
        calls.retain(|call| call.until.is_some() || matches!(call.op, Op::Write(_)));
        (calls, tester.is_consistent())
    }

    #[test]
    fn ten_thousand_small_histories_get_the_same_verdict_as_in_stateright() {
        let mut orders = 0;
        for seed in 0..10_000 {
            let (calls, consistent) = draw(seed);
            let found = search(&Cell, 0, &calls);
            assert_eq!(found == Found::Order, consistent, "seed {seed}: {found:?}, {calls:?}");
            orders += u64::from(consistent);
        }
        assert!((2_000..8_000).contains(&orders), "{orders} of 10000 are linearizable: the sample is too one-sided");
    }

    #[test]
    fn oversized_searches_are_undecided() {
        let at_once = |op| Call { op, from: 0, until: Some(1_000) };
        let many: Vec<_> = (0..=MAX_CALLS).map(|_| at_once(Op::Write(1))).collect();
        assert_eq!(search(&Cell, 0, &many), Found::Undecided);
        let hard: Vec<_> = (0..40).map(|value| at_once(Op::Write(value))).chain([at_once(Op::Read(99))]).collect();
        assert_eq!(search(&Cell, 0, &hard), Found::Undecided);
    }
}
