//! Bugs that tests switch on, to show that the model in `tests/point_in_time.rs` finds them. The program has no such switch.

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// Every moment of a backup gets the users of its end.
    LaterUsers,
    /// A lease that has ended by the end of a backup gets one second.
    ShortLeases,
    /// A time is looked up in the next backup only.
    NextBackupOnly,
    /// Backups behind a missing one are overlooked.
    GapOverlooked,
    /// `follow` goes on when what it builds on is gone.
    BaseOverlooked,
    /// `create --full` continues an interrupted backup.
    FullContinues,
}

#[cfg(test)]
thread_local! {
    /// The bug of this thread's test.
    pub static PLANTED: std::cell::Cell<Option<InjectedBug>> = const { std::cell::Cell::new(None) };
}

/// Whether the test has switched the bug on.
#[cfg(test)]
pub fn is_planted(bug: InjectedBug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Never, outside of tests.
#[cfg(not(test))]
pub fn is_planted(_: InjectedBug) -> bool {
    false
}

/// Like [`braid_world::sabotage`], for bugs that break no rule of the protocol. The code around it is right without this statement.
macro_rules! sabotage {
    (@is $bug:ident) => {
        $crate::backup::injected_bugs::is_planted($crate::backup::injected_bugs::InjectedBug::$bug)
    };
    ($bug:ident, let $name:ident = $wrong:expr) => {
        let $name = if sabotage!(@is $bug) { $wrong } else { $name };
    };
    ($bug:ident, $wrong:expr) => {
        if sabotage!(@is $bug) {
            $wrong;
        }
    };
}
pub(super) use sabotage;
