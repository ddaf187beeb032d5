//! A sequencer that a test can stop and restart, and whose answers can get lost. It follows the rules that its clients rely on: a repeated
//! request gets the same block (rule N5), and a new sequencer starts above everything that the previous one assigned (rule N4).

use std::collections::{HashMap, HashSet};

use braid_proto::pb::{NumberRequest, NumberResponse, number_response::Refusal};
use braid_proto::service::{BoxFuture, InProcessSequencer};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Revisions that a new sequencer skips: the rest of the previous one's window.
const WINDOW: i64 = 1_000;

pub struct Sequencer {
    state: Mutex<State>,
    running: watch::Sender<bool>,
    /// Requests for numbers since the sequencer died.
    in_vain: watch::Sender<u64>,
}

struct State {
    counter: i64,
    epoch: u64,
    /// Last request and answer of each client.
    answered: HashMap<u64, NumberResponse>,
    losing: SequencerLoss,
    lost: u64,
    /// Every revision that was acknowledged to a writer.
    used: HashSet<i64>,
}

/// What gets lost with the next answer that has numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequencerLoss {
    Nothing,
    /// The answer. If the request is repeated, it gets through.
    Answer,
    /// The answer, and the sequencer dies.
    Sequencer,
}

impl Sequencer {
    /// Starts a sequencer that leads.
    pub fn start() -> Self {
        let state = State {
            counter: 1,
            epoch: 1,
            answered: HashMap::new(),
            losing: SequencerLoss::Nothing,
            lost: 0,
            used: HashSet::new(),
        };
        Self { state: Mutex::new(state), running: watch::Sender::new(true), in_vain: watch::Sender::new(0) }
    }

    /// The sequencer dies: it rejects all requests.
    pub fn stop(&self) {
        let _state = self.state.lock();
        self.in_vain.send_replace(0);
        self.running.send_replace(false);
    }

    /// The next one takes over.
    pub fn restart(&self) {
        let mut state = self.state.lock();
        state.epoch += 1;
        state.counter += WINDOW;
        state.answered.clear();
        self.running.send_replace(true);
    }

    /// Waits until the sequencer is dead.
    pub async fn stopped(&self) {
        let mut running = self.running.subscribe();
        running.wait_for(|running| !*running).await.expect("the sender lives as long as this");
    }

    /// Waits until a dead sequencer is asked for numbers.
    pub async fn asked_in_vain(&self) {
        let mut asked = self.in_vain.subscribe();
        asked.wait_for(|asked| *asked > 0).await.expect("the sender lives as long as this");
    }

    /// Sets what gets lost with the next answer that has numbers.
    pub fn lose(&self, losing: SequencerLoss) {
        self.state.lock().losing = losing;
    }

    /// How many answers were lost.
    pub fn lost(&self) -> u64 {
        self.state.lock().lost
    }

    /// The newest revision that was assigned. Waits until a sequencer runs.
    pub async fn bound(&self) -> i64 {
        let mut running = self.running.subscribe();
        running.wait_for(|running| *running).await.expect("the sender lives as long as this");
        self.newest()
    }

    /// The newest revision that was assigned.
    pub fn newest(&self) -> i64 {
        self.state.lock().counter
    }

    /// A writer was told that its write has `revision`. No other write may have it.
    pub fn uses(&self, revision: i64) -> i64 {
        let mut state = self.state.lock();
        assert!(revision > 1 && revision <= state.counter, "revision {revision} was never assigned");
        assert!(state.used.insert(revision), "two writes have revision {revision}");
        revision
    }
}

impl InProcessSequencer for Sequencer {
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        Box::pin(std::future::ready(self.respond(request)))
    }
}

impl Sequencer {
    fn respond(&self, request: &NumberRequest) -> NumberResponse {
        let mut state = self.state.lock();
        let refuse = |refusal| NumberResponse { seq: request.seq, refusal: Some(refusal), ..Default::default() };
        if !*self.running.borrow() {
            self.in_vain.send_modify(|asked| *asked += u64::from(request.count > 0));
            return refuse(Refusal::NotLeader(String::new()));
        }
        if let Some(known) = state.answered.get(&request.client_id).filter(|known| known.seq == request.seq) {
            return known.clone();
        }
        let (base, count, epoch) = (state.counter, request.count, state.epoch);
        let answer = NumberResponse { seq: request.seq, epoch, base, count, ..Default::default() };
        state.counter += i64::from(count);
        state.answered.insert(request.client_id, answer.clone());
        if count == 0 || state.losing == SequencerLoss::Nothing {
            return answer;
        }
        state.lost += 1;
        match std::mem::replace(&mut state.losing, SequencerLoss::Nothing) {
            SequencerLoss::Sequencer => _ = self.running.send_replace(false),
            SequencerLoss::Answer | SequencerLoss::Nothing => {}
        }
        refuse(Refusal::Busy("the answer was lost".to_owned()))
    }
}
