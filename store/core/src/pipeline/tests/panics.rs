//! A bug in braid causes a panic during an evaluation.

use super::*;

/// Data that panics whenever it is read.
struct PanickingView;

impl BaseView for PanickingView {
    fn get(&self, _: &[u8]) -> Result<Option<Record>, Damaged> {
        panic!("a test of panics")
    }

    fn scan(&self, _: &KeyRange, _: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>) -> Result<(), Damaged> {
        panic!("a test of panics")
    }

    fn count(&self, _: &KeyRange, _: &[&[u8]]) -> Result<u64, Damaged> {
        panic!("a test of panics")
    }

    fn scan_at(
        &self,
        _: &KeyRange,
        _: i64,
        _: &mut dyn FnMut(&Bytes, &Record) -> ControlFlow<()>,
    ) -> Result<(), Damaged> {
        panic!("a test of panics")
    }

    fn count_at(&self, _: &KeyRange, _: i64) -> Result<u64, Damaged> {
        panic!("a test of panics")
    }
}

/// Otherwise everybody would wait for a number that was never requested.
#[test]
fn a_panic_discards_the_leader_state_and_loses_nothing_that_was_proposed() {
    let mut script = PipelineFixture::leading(1);
    script.submit(1, put("a", "1"));
    let (batch, _) = script.asked();
    script.numbered(batch, 1);
    let proposed = script.proposed();
    script.submit(2, put("b", "2"));
    for (id, key) in [(3, "c"), (4, "d")] {
        script.pipeline.submit(id, Command::Evaluate(put(key, "3")), EPOCH, true, &mut script.effects);
    }
    assert_eq!(script.pipeline.drive(&PanickingView, 2, &mut script.effects), Ok(()));
    assert_eq!(script.pipeline.leading(), None);
    let broken = |effect: &Effect<u32, u32>| matches!(effect, Effect::Panicked { term: Term(5), why } if why == "a test of panics");
    assert!(script.effects.iter().any(broken), "{:?}", script.effects);
    assert_eq!(script.answers(), ["2 not leader", "4 not leader"], "the third was being evaluated, and gets no answer");
    script.apply(proposed);
    assert_eq!(script.answers(), ["1 put @2"]);
    script.effects.clear();
    script.pipeline.on_leader(Term(6), Vec::new(), Vec::new(), &mut script.effects);
    script.submit(5, put("b", "3"));
    let (batch, _) = script.asked();
    script.numbered(batch, 2);
    let entry = script.proposed();
    script.apply(entry);
    assert_eq!(script.answers(), ["5 put @3"]);
}
