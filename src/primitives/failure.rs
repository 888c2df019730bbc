//! Failures sorted by their consequences, not by where they arose.
//!
//! Every module has its own errors. Where the relay must decide whether to retry, halt or exit, they become
//! a [`Failure`]: one sentence that names the thing, a fix that can be typed, and a [`Class`] that says what
//! the relay does.

mod delivery;

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use self::delivery::Classification;
pub use self::delivery::{BEHIND, FailureKind, FailureScope};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Goes away by itself: retried with jittered backoff, order kept.
    Transient,
    /// An operator must fix something outside (a topic, a grant, a password): the relay exits at start,
    /// halts while running, and continues by itself once it is fixed.
    Fixable,
    /// Retrying cannot help (slot lost, other system): the relay exits at start and halts while
    /// running, and names the fix.
    Definite,
    /// One event can never be delivered.
    Poison,
    /// The configuration is wrong: exit code 2.
    Configuration,
}

/// One failure as an operator sees it.
///
/// `Display` gives the message with the chain of causes. The fix is separate, since it is shown on a line of
/// its own.
#[derive(Clone, Debug)]
pub struct Failure {
    // Failures are rare, and what could hold one (a result, a report) is not.
    parts: Box<Parts>,
}

#[derive(Clone, Debug)]
struct Parts {
    class: Class,
    message: String,
    code: Option<String>,
    fix: Option<String>,
    delivery: Classification,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The names under which parked events store their class.
pub const CLASSES: [(Class, &str); 5] = [
    (Class::Transient, "transient"),
    (Class::Fixable, "fixable"),
    (Class::Definite, "definite"),
    (Class::Poison, "poison"),
    (Class::Configuration, "configuration"),
];

impl Failure {
    /// A failure of `class`; `message` is a lower-case fragment that names the thing in backticks.
    pub fn new(class: Class, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            parts: Box::new(Parts {
                class,
                message,
                code: None,
                fix: None,
                delivery: Classification::default(),
                source: None,
            }),
        }
    }

    pub fn transient(message: impl Into<String>) -> Self {
        Self::new(Class::Transient, message)
    }

    pub fn fixable(message: impl Into<String>) -> Self {
        Self::new(Class::Fixable, message)
    }

    pub fn definite(message: impl Into<String>) -> Self {
        Self::new(Class::Definite, message)
    }

    pub fn configuration(message: impl Into<String>) -> Self {
        Self::new(Class::Configuration, message)
    }

    /// The same, with what was being done in front of the message.
    #[must_use]
    pub fn while_doing(mut self, doing: &str) -> Self {
        self.parts.message = format!("{doing}: {}", self.parts.message);
        self
    }

    /// What the operator can type.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.parts.fix = Some(fix.into());
        self
    }

    /// The peer's own code: a SQLSTATE (`55006`) or a broker's error name.
    #[must_use]
    pub fn code(mut self, code: impl Into<String>) -> Self {
        self.parts.code = Some(code.into());
        self
    }

    /// The error behind it.
    #[must_use]
    pub fn cause(mut self, cause: impl Error + Send + Sync + 'static) -> Self {
        self.parts.source = Some(Arc::new(cause));
        self
    }

    pub fn class(&self) -> Class {
        self.parts.class
    }

    /// The peer's own code, if it gave one.
    pub fn peer_code(&self) -> Option<&str> {
        self.parts.code.as_deref()
    }

    /// What the operator can type, if that is known.
    pub fn known_fix(&self) -> Option<&str> {
        self.parts.fix.as_deref()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.parts.message)?;
        let mut source = self.parts.source.as_ref().map(|source| &**source as &dyn Error);
        while let Some(error) = source {
            write!(f, ": {error}")?;
            source = error.source();
        }
        match &self.parts.code {
            Some(code) => write!(f, " ({code})"),
            None => Ok(()),
        }
    }
}

// The chain of causes is part of the text above, so `source` stays empty: a reporter that walks
// the chain must not print it twice.
impl Error for Failure {}
