//! Delivers scheduled events. They wait in a *schedule table* until their `deliver_at` time, when
//! the *mover* task moves them to the outbox. One transaction inserts and deletes each row, so none
//! is lost or moved twice (guarantee 17).
//!
//! The move is an anonymous `DO` block, so it runs with the relay's privileges, and no stored
//! function has to be upgraded with pgoutbox.
//!
//! A row whose move fails keeps the message in its
//! `error` column. If that error is temporary, the row is *deferred* until `schedule_retry_at`. A
//! deferred or locked row *blocks* the later rows of its key. A *position* is a pair
//! `deliver_at, schedule_id` in the table's index.
//!
//! All statements are templates. The modules `table` and `batch` fill in their `$name$`
//! placeholders.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `mover` | Runs the task, while the relay can deliver events |
//! | `batch` | Runs the SQL of one move of a batch of due rows |
//! | `cursor` | Decides where in the table's index a move starts to scan, to skip the dead entries of moved rows |
//! | `pace` | Limits how many rows are moved in each interval, so that they do not delay the application's other events |
//! | `table` | Describes a schedule table, and lists the existing ones. A table is *orphaned* if its outbox was renamed or dropped |
//! | `observation` | Reads a schedule table's columns from the catalog, and recognizes them after a dump and restore |
//! | `history` | Records a schedule table's columns, to notice when a migration drops one |
//! | `lost_values` | Finds the due rows whose values a migration has destroyed, which must not be moved |
//! | `setup` | Builds the statements with which `init` creates or repairs a schedule table |
//! | `status` | Reads a schedule table's state and rows, for the monitor and for commands |
//! | `row_error` | Redacts the stored reason why a row could not be moved, for the status and the log |

mod row_error;
mod table;
mod history;
mod observation;
mod lost_values;
mod setup;
mod status;
mod pace;
mod cursor;
mod batch;
mod mover;

pub use mover::start_mover;
pub use status::{ScheduleStatus, ScheduledRow};
pub use table::{ScheduleTable, existing_tables, orphaned_tables};
