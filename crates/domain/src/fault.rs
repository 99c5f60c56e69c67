//! Fault injection for actors.

/// A failure that can be injected into an actor to test its supervision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectableFault {
    /// The actor's message handler panics.
    Panic,
    /// The actor's message handler returns an error.
    Error,
    /// The actor stops by itself.
    Stop,
    /// The actor is killed from outside, together with its child processes.
    Kill,
    /// The actor's message handler hangs forever.
    Freeze,
}

impl InjectableFault {
    /// Every fault, in the order of the documentation.
    pub const ALL: [Self; 5] = [Self::Panic, Self::Error, Self::Stop, Self::Kill, Self::Freeze];

    /// Returns the fault's name in the API and on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Panic => "panic",
            Self::Error => "error",
            Self::Stop => "stop",
            Self::Kill => "kill",
            Self::Freeze => "freeze",
        }
    }

    /// Human-readable description of the fault's effect on the actor.
    pub fn description(self) -> &'static str {
        match self {
            Self::Panic => "The handler panics",
            Self::Error => "The handler returns an error",
            Self::Stop => "The actor stops by itself",
            Self::Kill => "The actor is killed from outside, together with its child processes",
            Self::Freeze => "The handler never returns",
        }
    }

    /// Parses a name returned by [`InjectableFault::as_str`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|fault| fault.as_str() == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn from_name_accepts_only_exact_fault_names() {
        for fault in InjectableFault::ALL {
            assert_eq!(InjectableFault::from_name(fault.as_str()), Some(fault));
        }
        for other in ["", "Panic", "panic ", "sleep", "\u{e9}"] {
            assert_eq!(InjectableFault::from_name(other), None, "{other:?}");
        }
    }
}
