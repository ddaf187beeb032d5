//! Breaks rules of `docs/protocol.md` on purpose, to show that the judges of a simulation notice. Only the simulation sets the feature
//! `sabotage`. Without it the wrong code is checked by the compiler, but is no part of the program.

/// Whether this build can break rules.
pub const CAN_BE_BROKEN: bool = cfg!(feature = "sabotage");

macro_rules! rules {
    ($($name:ident)*) => {
        /// A rule that [`sabotage!`](crate::sabotage) can break.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rule {
            $(#[doc = concat!("Rule ", stringify!($name), ".")] $name,)*
        }

        impl Rule {
            /// Its name on the page.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

rules! {
    A1 A2 C1 C2 C3 F1 F2 F3 F4 F6 F7 G1 G2 G3 G4 K1 K2 K3 L1 L2 L3 L4 L5 L6 L7 M1 M2 M3 M4 M6 M7 M8 M9 M10 N1 N2 N3
    N4 N5 N6 N7 O2 O3 O4 O5 O6 O7 O8 O9 P1 P2 P3 P4 Q1 Q2 Q3 Q4 Q5 Q6 R1 R3 R4 R6 S1 S2 S3 S4 V1 V2 V3 V4
}

/// Does something wrong if this thread's simulation breaks the rule. The code around it is right without this statement.
///
/// ```
/// let revision = 7;
/// braid_world::sabotage!(R1, let revision = revision + 1);
/// braid_world::sabotage!(O7, return);
/// assert_eq!(revision, 7);
/// ```
#[macro_export]
macro_rules! sabotage {
    (@is $rule:ident) => {
        $crate::rules::CAN_BE_BROKEN && $crate::world::breaks($crate::rules::Rule::$rule)
    };
    ($rule:ident, let $name:ident = $wrong:expr) => {
        let $name = if $crate::sabotage!(@is $rule) { $wrong } else { $name };
    };
    ($rule:ident, $wrong:expr) => {
        if $crate::sabotage!(@is $rule) {
            $wrong;
        }
    };
}
