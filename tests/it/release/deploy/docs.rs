//! The submodules test that the documentation agrees with the repository and the binary.
//!
//! `quickstart`, `production`, `failover` and `testing` each run the commands of one guide.
//! `runbook_names` checks the names that the runbooks use, and `samples` records the program output
//! that the manual shows. The helper `shell` runs a page's commands.

mod shell;
mod links;
mod cli_reference;
mod runbook_names;
mod quickstart;
mod production;
mod failover;
mod samples;
mod testing;
