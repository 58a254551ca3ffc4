//! Check for linearizability: one order of operations must explain the answers of all clients.
//!
//! The search is that of Wing and Gong (1993) with the memory of Lowe (2017). Take any operation that was
//! called before the first remaining return, and apply it to the model. Go back at a return whose operation
//! has not been taken. A set of (operations taken, state) that failed once is not tried again. An operation
//! whose outcome its client never learned may be taken at any point after its call, or never.

use std::collections::HashSet;
use std::fmt::Debug;
use std::hash::Hash;

/// Sequential model of an object: its behaviour when one operation runs after the other.
pub trait Model {
    /// Operation on the object.
    type Operation: Debug;
    /// Answer of the object.
    type Answer: Debug;
    /// State of the object.
    type State: Clone + Eq + Hash + Debug;

    /// State before any operation.
    fn initial(&self) -> Self::State;

    /// Adds to `after` every state that `operation` may have left behind if it answered `answer` in `state`;
    /// none if that is impossible. Without an `answer`, which no client learned, these are the states after
    /// the operation took effect.
    fn step(
        &self,
        state: &Self::State,
        operation: &Self::Operation,
        answer: Option<&Self::Answer>,
        after: &mut Vec<Self::State>,
    );
}

/// Operation of a history, with the times of its call and its answer.
#[derive(Debug, Clone)]
pub struct Call<O, A> {
    /// Client that called; only for the report.
    pub client: u32,
    /// Operation.
    pub operation: O,
    /// Position of the call among all calls and returns.
    pub called: u64,
    /// Position of the return, and the answer; `None` if it is unknown whether the operation took effect.
    pub returned: Option<(u64, A)>,
}

/// Result of the search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Linearizability {
    /// An order exists.
    Linearizable,
    /// No order exists; `stuck` is the index of the operation (into the given history) whose return no order
    /// got past.
    Violation {
        /// Operation that no order could include in time.
        stuck: usize,
        /// Largest number of operations that some order explained.
        explained: usize,
    },
    /// The bound on steps was reached first.
    Undecided {
        /// Bound.
        steps: u64,
    },
}

/// Node of the list of calls and returns, linked by index. Node 0 is the head.
#[derive(Debug, Clone, Copy)]
struct Node {
    call: usize,
    /// Node of this call's return; `None` for returns, and for calls that never return.
    returns: Option<usize>,
    is_return: bool,
    previous: usize,
    next: usize,
}

const HEAD: usize = 0;

#[derive(Debug)]
struct List {
    nodes: Vec<Node>,
}

impl List {
    fn new<O, A>(history: &[Call<O, A>]) -> Self {
        let mut moments: Vec<(u64, bool, usize)> = Vec::with_capacity(history.len() * 2);
        for (index, call) in history.iter().enumerate() {
            moments.push((call.called, false, index));
            if let Some((at, _)) = &call.returned {
                assert!(*at > call.called, "a call returned before it was made");
                moments.push((*at, true, index));
            }
        }
        moments.sort_unstable();
        let head = Node { call: usize::MAX, returns: None, is_return: false, previous: HEAD, next: HEAD };
        let mut nodes = vec![head];
        let mut call_nodes = vec![HEAD; history.len()];
        for (_, is_return, call) in moments {
            let position = nodes.len();
            nodes.push(Node { call, returns: None, is_return, previous: position - 1, next: HEAD });
            nodes[position - 1].next = position;
            if is_return {
                nodes[call_nodes[call]].returns = Some(position);
            } else {
                call_nodes[call] = position;
            }
        }
        Self { nodes }
    }

    fn first(&self) -> usize {
        self.nodes[HEAD].next
    }

    fn unlink(&mut self, node: usize) {
        let Node { previous, next, .. } = self.nodes[node];
        self.nodes[previous].next = next;
        if next != HEAD {
            self.nodes[next].previous = previous;
        }
    }

    fn relink(&mut self, node: usize) {
        let Node { previous, next, .. } = self.nodes[node];
        self.nodes[previous].next = node;
        if next != HEAD {
            self.nodes[next].previous = node;
        }
    }

    /// Takes a call and its return out of the list.
    fn lift(&mut self, node: usize) {
        self.unlink(node);
        if let Some(returns) = self.nodes[node].returns {
            self.unlink(returns);
        }
    }

    /// Undoes the last [`List::lift`].
    fn unlift(&mut self, node: usize) {
        if let Some(returns) = self.nodes[node].returns {
            self.relink(returns);
        }
        self.relink(node);
    }
}

/// Set of the operations that were taken.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Taken(Box<[u64]>);

impl Taken {
    fn none(of: usize) -> Self {
        Self(vec![0; of.div_ceil(64)].into())
    }

    fn flip(&mut self, index: usize) {
        self.0[index / 64] ^= 1 << (index % 64);
    }
}

/// Operation that was taken, with the state that an undo restores.
struct Step<S> {
    /// Node of the operation.
    node: usize,
    /// Index of the chosen state among those after the operation.
    choice: usize,
    /// State before the operation.
    before: S,
}

/// Searches for an order of `history` that `model` explains, in at most `steps_max` steps.
pub fn check<M: Model>(
    model: &M,
    history: &[Call<M::Operation, M::Answer>],
    steps_max: u64,
) -> Linearizability {
    let mut list = List::new(history);
    let mut open = history.iter().filter(|call| call.returned.is_some()).count();
    let mut state = model.initial();
    let mut taken = Taken::none(history.len());
    let mut seen: HashSet<(Taken, M::State)> = HashSet::new();
    let mut order: Vec<Step<M::State>> = Vec::new();
    let mut after = Vec::new();
    let (mut explained, mut stuck) = (0, 0);
    let (mut at, mut choice) = (list.first(), 0);
    for _ in 0..steps_max {
        if open == 0 {
            return Linearizability::Linearizable;
        }
        let node = list.nodes[at];
        if at == HEAD || node.is_return {
            // A return that no order explains, or the end of the list: go back.
            if at != HEAD && order.len() >= explained {
                (explained, stuck) = (order.len(), node.call);
            }
            let Some(undone) = order.pop() else {
                return Linearizability::Violation { stuck, explained };
            };
            let call = list.nodes[undone.node].call;
            state = undone.before;
            taken.flip(call);
            open += usize::from(history[call].returned.is_some());
            list.unlift(undone.node);
            (at, choice) = (undone.node, undone.choice + 1);
            continue;
        }
        let call = &history[node.call];
        after.clear();
        model.step(&state, &call.operation, call.returned.as_ref().map(|(_, answer)| answer), &mut after);
        taken.flip(node.call);
        let chosen = (choice..after.len()).find(|index| seen.insert((taken.clone(), after[*index].clone())));
        let Some(chosen) = chosen else {
            taken.flip(node.call);
            (at, choice) = (node.next, 0);
            continue;
        };
        open -= usize::from(call.returned.is_some());
        let before = std::mem::replace(&mut state, after.swap_remove(chosen));
        order.push(Step { node: at, choice: chosen, before });
        list.lift(at);
        (at, choice) = (list.first(), 0);
    }
    Linearizability::Undecided { steps: steps_max }
}

#[cfg(test)]
mod tests {
    use super::*;
    use basalt_clock::{Random, SeededRandom};

    /// Register with write, read and compare-and-set.
    struct Register;

    #[derive(Debug, Clone)]
    enum Ask {
        Write(u32),
        Read,
        Swap(u32, u32),
        Either(u32, u32),
    }

    impl Model for Register {
        type Operation = Ask;
        type Answer = u32;
        type State = u32;

        fn initial(&self) -> u32 {
            0
        }

        fn step(&self, state: &u32, operation: &Ask, answer: Option<&u32>, after: &mut Vec<u32>) {
            match operation {
                Ask::Write(value) => after.push(*value),
                Ask::Read if answer.is_none_or(|read| read == state) => after.push(*state),
                Ask::Read => {}
                Ask::Swap(from, to) => {
                    let done = u32::from(from == state);
                    if answer.is_none_or(|said| *said == done) {
                        after.push(if done == 1 { *to } else { *state });
                    }
                }
                // Becomes one of two values; the answer does not say which.
                Ask::Either(one, other) => after.extend([*one, *other]),
            }
        }
    }

    fn call(operation: Ask, called: u64, returned: Option<(u64, u32)>) -> Call<Ask, u32> {
        Call { client: 0, operation, called, returned }
    }

    fn verdict(history: &[Call<Ask, u32>]) -> Linearizability {
        check(&Register, history, 100_000)
    }

    #[test]
    fn overlapping_operations_may_take_either_order() {
        for seen in [0, 7] {
            let history = [call(Ask::Write(7), 0, Some((3, 0))), call(Ask::Read, 1, Some((2, seen)))];
            assert_eq!(verdict(&history), Linearizability::Linearizable);
        }
    }

    #[test]
    fn a_stale_read_is_refused() {
        let history = [call(Ask::Write(7), 0, Some((1, 0))), call(Ask::Read, 2, Some((3, 0)))];
        assert_eq!(verdict(&history), Linearizability::Violation { stuck: 1, explained: 1 });
    }

    #[test]
    fn a_read_that_goes_back_in_time_is_refused() {
        let history = [
            call(Ask::Write(1), 0, Some((9, 0))),
            call(Ask::Read, 1, Some((2, 1))),
            call(Ask::Read, 3, Some((4, 0))),
        ];
        assert!(matches!(verdict(&history), Linearizability::Violation { .. }));
    }

    #[test]
    fn a_lost_acknowledged_write_is_refused_and_a_lost_unknown_one_is_not() {
        let lost = [call(Ask::Write(1), 0, Some((1, 0))), call(Ask::Read, 4, Some((5, 0)))];
        assert!(matches!(verdict(&lost), Linearizability::Violation { .. }));
        let unknown = [call(Ask::Write(1), 0, None), call(Ask::Read, 4, Some((5, 0)))];
        assert_eq!(verdict(&unknown), Linearizability::Linearizable);
    }

    #[test]
    fn an_unknown_write_may_appear_late_but_not_vanish_again() {
        let late = [
            call(Ask::Write(1), 0, None),
            call(Ask::Read, 1, Some((2, 0))),
            call(Ask::Read, 3, Some((4, 1))),
        ];
        assert_eq!(verdict(&late), Linearizability::Linearizable);
        let flicker = [
            call(Ask::Write(1), 0, None),
            call(Ask::Read, 1, Some((2, 1))),
            call(Ask::Read, 3, Some((4, 0))),
        ];
        assert!(matches!(verdict(&flicker), Linearizability::Violation { .. }));
    }

    #[test]
    fn an_operation_that_is_applied_twice_is_refused() {
        // Two swaps from 0 both succeeded, though no operation restored the 0.
        let history = [call(Ask::Swap(0, 1), 0, Some((3, 1))), call(Ask::Swap(0, 2), 1, Some((2, 1)))];
        assert!(matches!(verdict(&history), Linearizability::Violation { .. }));
    }

    #[test]
    fn every_outcome_of_a_choice_is_tried_and_only_one_holds() {
        for seen in [4, 5] {
            let history = [
                call(Ask::Either(4, 5), 0, Some((1, 0))),
                call(Ask::Read, 2, Some((3, seen))),
                call(Ask::Read, 4, Some((5, seen))),
            ];
            assert_eq!(verdict(&history), Linearizability::Linearizable);
        }
        let history = [
            call(Ask::Either(4, 5), 0, Some((1, 0))),
            call(Ask::Read, 2, Some((3, 4))),
            call(Ask::Read, 4, Some((5, 5))),
        ];
        assert!(matches!(verdict(&history), Linearizability::Violation { .. }));
    }

    #[test]
    fn the_bound_ends_the_search() {
        let history = [call(Ask::Write(1), 0, Some((1, 0)))];
        assert_eq!(check(&Register, &history, 0), Linearizability::Undecided { steps: 0 });
        assert_eq!(check(&Register, &[], 1), Linearizability::Linearizable);
    }

    /// Runs random operations against a real register, each at a random point between its call and its
    /// return.
    fn random_history(seed: u64, operations: usize) -> Vec<Call<Ask, u32>> {
        let mut random = SeededRandom::new(seed);
        let mut register = 0;
        let mut history: Vec<Call<Ask, u32>> = Vec::new();
        let mut running: Vec<(usize, Option<u32>)> = Vec::new();
        let mut moment = 0;
        while history.len() < operations || !running.is_empty() {
            moment += 1;
            if history.len() < operations && running.len() < 6 && random.chance(1, 3) {
                let value = u32::try_from(random.below(5)).unwrap();
                let ask = match random.below(3) {
                    0 => Ask::Write(value),
                    1 => Ask::Read,
                    _ => Ask::Swap(value, value + 1),
                };
                running.push((history.len(), None));
                history.push(call(ask, moment, None));
                continue;
            }
            if running.is_empty() {
                continue;
            }
            let chosen = usize::try_from(random.below(running.len() as u64)).unwrap();
            let (index, answer) = running[chosen];
            match answer {
                None => {
                    let said = match history[index].operation {
                        Ask::Write(value) => {
                            register = value;
                            0
                        }
                        Ask::Read => register,
                        Ask::Swap(from, to) => {
                            let done = u32::from(register == from);
                            register = if done == 1 { to } else { register };
                            done
                        }
                        Ask::Either(one, _) => {
                            register = one;
                            0
                        }
                    };
                    running[chosen].1 = Some(said);
                    // Some clients never get the answer.
                    if random.chance(1, 20) {
                        running.swap_remove(chosen);
                    }
                }
                Some(said) => {
                    history[index].returned = Some((moment, said));
                    running.swap_remove(chosen);
                }
            }
        }
        history
    }

    #[test]
    fn histories_of_a_real_register_are_linearizable() {
        for seed in 0..50 {
            let history = random_history(seed, 300);
            assert_eq!(check(&Register, &history, 1_000_000), Linearizability::Linearizable, "seed {seed}");
        }
    }

    #[test]
    fn histories_with_one_forged_read_are_refused() {
        for seed in 0..50 {
            let mut history = random_history(seed, 100);
            let forged = history
                .iter_mut()
                .filter(|call| matches!(call.operation, Ask::Read))
                .filter_map(|call| call.returned.as_mut())
                .last();
            forged.unwrap().1 = 99;
            let verdict = check(&Register, &history, 1_000_000);
            assert!(matches!(verdict, Linearizability::Violation { .. }), "seed {seed}: {verdict:?}");
        }
    }
}
