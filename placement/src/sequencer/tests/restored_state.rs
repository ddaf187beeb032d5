//! Placement's state may be an older copy, because a disk was restored. Processes that continued meanwhile have heard later epochs and
//! revisions than this state contains, and report them while the new sequencer starts.

use braid_scripts::rng::TestRng;

use crate::sequencer::*;

const CLUSTER: ClusterId = ClusterId(7);

/// The replicated record, and the member that leads.
struct Copy {
    dice: TestRng,
    record: WindowRecord,
    term: u64,
    now: Duration,
    member: Sequencer,
    /// What each process has heard.
    heard: Vec<(u64, i64)>,
    /// The newest revision reported since the member took over.
    reported: i64,
}

impl Copy {
    fn new(seed: u64) -> Self {
        let mut dice = TestRng::new(seed);
        let (epoch, given) = (1 + dice.roll(5) as u64, 2_000 + dice.roll(3_000) as i64);
        let closed = dice.one_in(3);
        let end = if closed { given } else { given + 1 + dice.roll(3_000) as i64 };
        let heard = |dice: &mut TestRng| (epoch + dice.roll(6) as u64, end - 1_500 + dice.roll(5_000) as i64);
        let heard = (0..dice.roll(5)).map(|_| heard(&mut dice)).collect();
        let (epoch, end, given) = (SequencerEpoch(epoch), Revision(end), Revision(given));
        let record = WindowRecord { epoch, end, given, closed, answers: Vec::new() };
        let member = Sequencer::new(CLUSTER);
        Self { dice, record, term: 0, now: Duration::ZERO, member, heard, reported: 0 }
    }

    fn elect(&mut self) {
        self.term += 1;
        self.reported = 0;
        self.member.begin(Term(self.term), &self.record, self.now);
    }

    fn ask(&mut self, client: usize) -> NumberResponse {
        let (heard_epoch, heard_revision) = self.heard[client];
        let request = NumberRequest {
            client_id: client as u64,
            incarnation: 1,
            seq: 1,
            count: 5,
            heard_epoch,
            heard_revision,
            cluster_id: CLUSTER.0,
            above: 0,
            ..NumberRequest::default()
        };
        let prepared = self.member.prepare(&request, self.now);
        self.member.release(prepared, true)
    }

    /// Repeats the request if the window is too short.
    fn served(&mut self, client: usize) -> NumberResponse {
        let answer = self.ask(client);
        let Some(Refusal::Busy(_)) = answer.refusal else { return answer };
        let window = self.member.next_window(self.now).expect("a longer window is needed");
        assert!(self.record.open(window.epoch, window.end, window.given));
        self.member.on_window(&window, true, self.now);
        self.ask(client)
    }

    /// Some processes send requests while a window is being committed.
    fn report(&mut self) {
        for client in 0..self.heard.len() {
            if self.dice.one_in(3) {
                assert!(matches!(self.ask(client).refusal, Some(Refusal::Busy(_))));
                self.reported = self.reported.max(self.heard[client].1);
            }
        }
    }

    /// The next window is committed or lost, and the member may or may not learn of it. Returns whether the member serves now.
    fn window(&mut self, trouble: bool) -> bool {
        self.now += Duration::from_millis(200);
        let window = self.member.next_window(self.now).expect("there is no window yet");
        self.report();
        let lost = trouble && self.dice.one_in(2);
        let taken = !lost && self.record.open(window.epoch, window.end, window.given);
        let confirmed = taken && !(trouble && self.dice.one_in(2));
        self.member.on_window(&window, confirmed, self.now).is_some()
    }
}

#[test]
fn n4_restored_sequencer_repeats_no_reported_revision() {
    for seed in 1..20_000 {
        let mut copy = Copy::new(seed);
        copy.elect();
        let mut serves = false;
        for _ in 0..copy.dice.roll(8) {
            if serves || copy.dice.one_in(4) {
                copy.elect();
            }
            serves = copy.window(true);
        }
        // From now on nothing fails. Only a process that had not reported yet can invalidate a window.
        let most = copy.heard.len() + 1;
        let windows = (1..=most).find(|_| serves || copy.window(false));
        assert!(windows.is_some(), "seed {seed}: no start after {most} windows: {:?}, {:?}", copy.member, copy.record);
        assert_eq!(copy.member.status().stalled, None);
        for client in 0..copy.heard.len() {
            let (answer, heard) = (copy.served(client), copy.heard[client].1);
            match answer.refusal {
                None => assert!(answer.base >= heard.max(copy.reported), "seed {seed}: {answer:?} repeats {heard}"),
                // This client had not reported before.
                Some(Refusal::Behind(_)) => break,
                other => panic!("seed {seed}: {other:?}"),
            }
        }
    }
}

#[test]
fn a_sequencer_without_a_window_says_for_how_long() {
    let mut copy = Copy::new(1);
    copy.elect();
    copy.window(true);
    copy.elect();
    let window = copy.member.next_window(copy.now).expect("there is no window yet");
    copy.now += Duration::from_secs(7);
    copy.member.expire_idle_clients(copy.now);
    let (time, why) = copy.member.status().stalled.expect("it has no window");
    assert!(time == Duration::from_secs(7) && why.contains("first window"), "{time:?}: {why}");
    assert!(copy.record.open(window.epoch, window.end, window.given));
    copy.member.on_window(&window, true, copy.now).expect("it serves");
    assert_eq!(copy.member.status().stalled, None);
}
