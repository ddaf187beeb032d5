//! How many blocks a request may have been assigned that never reached its client. They are holes (rule R3).
//!
//! An attempt gets at most one block. So does an epoch, because a sequencer answers a repeated request with the same block.

/// The attempts of one request that may have got a block.
#[derive(Debug, Default)]
pub struct PossibleHoles {
    /// Attempts without an answer, from sequencers of any epoch.
    unanswered: u64,
    /// The epochs whose sequencers have said that they withhold a block.
    withholding: Vec<u64>,
}

impl PossibleHoles {
    /// An attempt may have reached a sequencer, and has no answer.
    pub fn unanswered(&mut self) {
        self.unanswered += 1;
    }

    /// The sequencer of `epoch` has assigned a block, and may not send it.
    pub fn on_withheld(&mut self, epoch: u64) {
        if !self.withholding.contains(&epoch) {
            self.withholding.push(epoch);
        }
    }

    /// The most blocks that are lost if the request is given up.
    pub fn all(&self) -> u64 {
        self.unanswered + self.withholding.len() as u64
    }

    /// The most blocks that are lost if the sequencer of `epoch` answers. `heard` is the newest epoch from before the request.
    pub fn before(&self, epoch: u64, heard: u64) -> u64 {
        let is_answered = self.withholding.contains(&epoch);
        (self.all() - u64::from(is_answered)).min(epoch - heard.max(1).min(epoch))
    }
}
