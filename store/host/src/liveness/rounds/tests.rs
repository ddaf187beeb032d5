//! Which rounds are sent, and whom their responses serve.

use super::*;
use crate::liveness::store_liveness::SupportConfig;

fn ms(at: u64) -> MonotonicTime {
    MonotonicTime(at * 1_000_000)
}

/// Host 1, with the support of host 2.
struct Pair {
    rounds: Rounds,
    granter: SupportTable,
    supporters: Supporters,
    sent: Arc<Mutex<Vec<Round>>>,
    outcomes: Arc<Mutex<Vec<(char, bool)>>>,
}

impl Pair {
    /// Support is held from 1,000 to 1,800 ms.
    fn new(round_trip_ms: u64) -> Self {
        let [holder, granter] = [1, 2].map(|host| SupportTable::new(host, 1, SupportConfig::default()));
        let (_, request) = holder.tick([2].into_iter(), ms(1_000 - round_trip_ms)).remove(0);
        holder.on_frame(2, 1, &granter.on_frame(1, 1, &request, ms(1_000)).unwrap(), ms(1_000));
        let sent = Arc::new(Mutex::new(Vec::new()));
        let wire = Arc::clone(&sent);
        let send = Box::new(move |_, round| {
            wire.lock().push(round);
            true
        });
        let (rounds, supporters) = (Rounds::new(Arc::new(holder), send), Supporters(vec![(2, granter.stretch_for(1))]));
        let pair = Self { rounds, granter, supporters, sent, outcomes: Arc::default() };
        pair.respond(pair.rounds.begin(), 1_000);
        pair
    }

    fn wait(&self, caller: char, at: u64) {
        let outcomes = Arc::clone(&self.outcomes);
        let done = Box::new(move |is_confirmed| outcomes.lock().push((caller, is_confirmed)));
        self.rounds.wait(self.supporters.clone(), self.rounds.next_round(), ms(at), done);
    }

    fn respond(&self, round: Round, at: u64) {
        self.rounds.support.on_round_response(2, 1, &self.granter.on_round(1, 1, round.0));
        self.rounds.on_response(2, ms(at));
    }

    fn take_sent(&self) -> Vec<Round> {
        std::mem::take(&mut self.sent.lock())
    }

    fn take_outcomes(&self) -> Vec<(char, bool)> {
        std::mem::take(&mut self.outcomes.lock())
    }
}

#[test]
fn callers_never_join_a_round_in_transit_and_share_the_next() {
    let pair = Pair::new(1);
    "abc".chars().for_each(|caller| pair.wait(caller, 1_000));
    assert_eq!(pair.take_sent(), [Round(2)]);
    pair.respond(Round(2), 1_001);
    assert_eq!((pair.take_outcomes(), pair.take_sent()), (vec![('a', true)], vec![Round(3)]));
    pair.respond(Round(2), 1_001);
    assert_eq!(pair.take_outcomes(), [], "a duplicate");
    pair.respond(Round(3), 1_002);
    pair.rounds.tick(ms(1_100));
    assert_eq!((pair.take_outcomes(), pair.take_sent()), (vec![('b', true), ('c', true)], vec![]));
}

#[test]
fn distant_host_has_several_rounds_in_transit_and_is_not_late() {
    let pair = Pair::new(400);
    (1_000..1_400).for_each(|at| pair.wait('a', at));
    assert_eq!(pair.take_sent().len(), IN_TRANSIT_MAX as usize);
    pair.rounds.tick(ms(1_400));
    assert_eq!((pair.take_outcomes(), pair.take_sent().len()), (vec![], 1));
}

#[test]
fn response_in_a_later_stretch_confirms_nothing() {
    let pair = Pair::new(1);
    pair.wait('a', 1_000);
    pair.granter.end_stretch(1);
    pair.respond(Round(2), 1_001);
    pair.wait('b', 1_002);
    assert_eq!(pair.take_outcomes(), [('a', false), ('b', false)]);
}

/// The quiescent regions of a store share their supporters, and a flush records the regions in any order.
#[test]
fn region_seen_in_a_later_stretch_does_not_confirm_one_seen_in_an_earlier_stretch() {
    let pair = Pair::new(1);
    let replaced_region = pair.supporters.clone();
    pair.granter.end_stretch(1);
    let current_region = Supporters(vec![(2, pair.granter.stretch_for(1))]);
    let round = pair.rounds.begin();
    pair.respond(round, 1_001);
    assert_eq!(pair.rounds.status(&current_region, round), RoundStatus::Confirmed);
    for regions in [[&replaced_region, &current_region], [&current_region, &replaced_region]] {
        let mut shared = Supporters::default();
        regions.into_iter().for_each(|region| shared.extend(region));
        assert_eq!(pair.rounds.status(&shared, round), RoundStatus::Ended, "{shared:?}");
    }
}

#[test]
fn response_to_an_earlier_incarnation_confirms_nothing() {
    let pair = Pair::new(1);
    pair.wait('a', 1_000);
    pair.rounds.support.on_round_response(2, 1, &pair.granter.on_round(1, 9, 77));
    pair.rounds.on_response(2, ms(1_001));
    assert_eq!(pair.take_outcomes(), []);
}

#[test]
fn callers_are_told_of_a_late_host_and_of_the_end() {
    let pair = Pair::new(1);
    pair.wait('a', 1_000);
    pair.rounds.tick(ms(1_010));
    assert_eq!(pair.take_outcomes(), []);
    pair.rounds.tick(ms(1_100));
    assert_eq!((pair.take_outcomes(), pair.rounds.support.cell(2).rank()), (vec![('a', false)], None));
    pair.wait('b', 1_101);
    pair.rounds.close();
    pair.wait('c', 1_102);
    assert_eq!(pair.take_outcomes(), [('b', false), ('c', false)]);
}
