//! Defines the common error type, which classifies errors by their consequences rather than by
//! their origin.
//!
//! Every module has its own errors. Where the relay must decide whether to retry, halt or exit,
//! they become a [`Failure`]. It has a message that names the affected object, an optional fix for
//! the operator, and a [`FailureClass`] that determines how the relay reacts.
//!
//! The submodule `delivery` adds the details of a failed delivery: what is at fault
//! ([`FailureScope`]), and whether it was a rejection, an outage, throttling or a timeout
//! ([`FailureKind`]).

mod delivery;

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use self::delivery::Classification;
pub use self::delivery::{BEHIND_EARLIER_EVENT, FailureKind, FailureScope};

/// Determines how the relay reacts to a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureClass {
    /// The failure ends without intervention. The relay retries with jittered backoff, and
    /// preserves the order of events.
    Transient,
    /// An operator must fix something outside the relay, such as a topic, a grant or a password. At
    /// startup, the relay exits. If it is already running, it halts, and resumes automatically
    /// after the fix.
    Fixable,
    /// The failure is permanent, so retrying cannot help: the slot is lost, for example, or the
    /// server belongs to another cluster. The relay prints the fix, and exits at startup or
    /// halts if it is already running.
    Definite,
    /// One event can never be delivered.
    Poison,
    /// The configuration is invalid. The process exits with code 2.
    Configuration,
}

/// One failure as an operator sees it.
///
/// `Display` gives the message with the chain of causes and the error code. The fix is separate,
/// since it is shown on a line of its own.
#[derive(Clone, Debug)]
pub struct Failure {
    // The fields are boxed to keep results and delivery reports small: those are frequent, and
    // rarely hold a failure.
    parts: Box<Parts>,
}

#[derive(Clone, Debug)]
struct Parts {
    class: FailureClass,
    message: String,
    /// A machine-readable error code. See [`Failure::code`].
    code: Option<String>,
    fix: Option<String>,
    /// See [`Failure::with_held_column`].
    held_column: Option<String>,
    /// See [`Failure::repaired_by_recovery`].
    needs_recovery: bool,
    /// What a sink knows about a failed delivery, such as whether the event or its destination is
    /// at fault.
    delivery: Classification,
    source: Option<Arc<dyn Error + Send + Sync>>,
}

/// The text for each class in the database, where a parked event is stored with the class of its
/// failure.
pub const CLASS_NAMES: [(FailureClass, &str); 5] = [
    (FailureClass::Transient, "transient"),
    (FailureClass::Fixable, "fixable"),
    (FailureClass::Definite, "definite"),
    (FailureClass::Poison, "poison"),
    (FailureClass::Configuration, "configuration"),
];

impl FailureClass {
    /// Returns the text in [`CLASS_NAMES`]. That lists every class, so the fallback is never used.
    pub fn name(self) -> &'static str {
        CLASS_NAMES.iter().find(|(class, _)| *class == self).map_or("fixable", |(_, name)| name)
    }

    pub fn from_name(name: &str) -> Option<Self> {
        CLASS_NAMES.iter().find(|(_, known)| *known == name).map(|(class, _)| *class)
    }
}

impl Failure {
    /// Creates a failure. By convention, `message` starts in lowercase, and names the affected
    /// object in backticks.
    pub fn new(class: FailureClass, message: impl Into<String>) -> Self {
        let message = message.into();
        Self {
            parts: Box::new(Parts {
                class,
                message,
                code: None,
                fix: None,
                held_column: None,
                needs_recovery: false,
                delivery: Classification::default(),
                source: None,
            }),
        }
    }

    pub fn transient(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Transient, message)
    }

    pub fn fixable(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Fixable, message)
    }

    pub fn definite(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Definite, message)
    }

    pub fn configuration(message: impl Into<String>) -> Self {
        Self::new(FailureClass::Configuration, message)
    }

    /// Prefixes the message with the operation that failed, as in `OPERATION: MESSAGE`.
    #[must_use]
    pub fn while_doing(mut self, operation: &str) -> Self {
        self.parts.message = format!("{operation}: {}", self.parts.message);
        self
    }

    /// Sets the fix: the instruction or command with which an operator can resolve the failure.
    #[must_use]
    pub fn fix(mut self, fix: impl Into<String>) -> Self {
        self.parts.fix = Some(fix.into());
        self
    }

    /// Sets the error code: a SQLSTATE such as `55006`, a broker's error name, or one of the
    /// relay's own codes.
    #[must_use]
    pub fn code(mut self, code: impl Into<String>) -> Self {
        self.parts.code = Some(code.into());
        self
    }

    /// Records that the failure follows from the column hold on `column`. A hold causes many
    /// failures with different messages. The column's name lets a report show them as one.
    #[must_use]
    pub fn with_held_column(mut self, column: &str) -> Self {
        self.parts.held_column = Some(column.to_owned());
        self
    }

    pub fn held_column(&self) -> Option<&str> {
        self.parts.held_column.as_deref()
    }

    /// Records that `pgoutbox recover` repairs this failure, as it does a lost slot.
    #[must_use]
    pub fn repaired_by_recovery(mut self) -> Self {
        self.parts.needs_recovery = true;
        self
    }

    pub fn needs_recovery(&self) -> bool {
        self.parts.needs_recovery
    }

    /// Sets the underlying error, which is displayed after the message.
    #[must_use]
    pub fn cause(mut self, cause: impl Error + Send + Sync + 'static) -> Self {
        self.parts.source = Some(Arc::new(cause));
        self
    }

    pub fn class(&self) -> FailureClass {
        self.parts.class
    }

    pub fn error_code(&self) -> Option<&str> {
        self.parts.code.as_deref()
    }

    /// Returns the [cause](Self::cause), if that is a `Failure` too.
    pub fn failure_behind(&self) -> Option<&Self> {
        self.parts.source.as_deref()?.downcast_ref()
    }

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
