//! Implements `pgoutbox init` for a directory, which sets up each relay in its own database.
//!
//! The administrator's login goes only to the server in `--url`, because only the database's name
//! is taken from a relay's file. A relay on another server is skipped.
//!
//! The relays have the terminal in turn, so each question stands under the name of its relay.
//! Without a terminal, a relay that needs an answer fails unchanged, and the others are set up.

use std::env;
use std::path::Path;
use std::process::ExitCode;

use pgoutbox_config::{FleetEntry, Secret};
use pgoutbox_net::http_client::encode_url_component;
use pgoutbox_postgres_client::Settings;
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;

use super::{ExistingRowsAction, SetupArgs};
use crate::cli::directory::{DirectoryReport, RelayStep, member_command, read_relays};
use crate::cli::screen::print_note;

/// Hands `--url` to the command for one relay. Other users could read it in that command's
/// arguments, and its standard input is needed for questions.
const URL_VARIABLE: &str = "PGOUTBOX_INHERITED_URL";

pub(super) fn run(directory: &Path, setup: &SetupArgs) -> Result<ExitCode, Failure> {
    let separate_password = None;
    let admin = setup.url.as_ref().map(|url| Settings::parse(url.expose(), separate_password));
    let admin = admin.transpose()?;
    let fleet = read_relays(directory)?;
    let options = repeated_options(setup);

    let mut report = DirectoryReport::new(/* json */ false);
    report.run_each(&fleet, |entry| plan(entry, admin.as_ref(), &options))?;
    let code = report.finish()?;
    if report.has_failures() {
        print_note(&format!(
            "an option such as `--existing` or `--yes` applies to every relay; to repeat the setup \
             of one, add it to `{INIT} --name NAME`"
        ));
    }
    Ok(code)
}

/// Returns the value of `--url` that [`run`] has handed to this process.
pub(super) fn inherited_url() -> Result<Secret, Failure> {
    env::var(URL_VARIABLE).map(Secret::new).map_err(|_| {
        Failure::configuration("`--inherit-url` has no URL to inherit").fix("use `--url` instead")
    })
}

/// Decides how to set up one relay. `admin` has the settings of `--url`.
fn plan(
    FleetEntry { member, loaded }: &FleetEntry,
    admin: Option<&Settings>,
    options: &[String],
) -> Result<RelayStep, Failure> {
    let config = &loaded.as_ref().map_err(Failure::clone)?.config;
    let mut command = member_command(member, &["init"])?;
    command.args(options);
    let Some(admin) = admin else { return Ok(RelayStep::Run(Box::new(command))) };

    let own_init = INIT.for_member(&member.directory, &member.name);
    let Some(source) = config.source.postgres() else {
        let reason = Failure::fixable("`--url` is for PostgreSQL, which this relay does not use");
        return Ok(RelayStep::Skip(reason.fix(format!("run `{own_init}`"))));
    };
    let relay = Settings::from_source(source)?;
    let Some(url) = admin_url_for(admin, &relay) else {
        let reason = Failure::fixable(format!("{relay} is not on the server in `--url`"));
        let fix = format!("use the administrator of that server: `{own_init} --url ADMIN`");
        return Ok(RelayStep::Skip(reason.fix(fix)));
    };
    command.arg("--inherit-url").env(URL_VARIABLE, url.expose());
    Ok(RelayStep::Run(Box::new(command)))
}

/// Returns the administrator's URL with the database of `relay`, or `None` unless both have the
/// same hosts and ports.
fn admin_url_for(admin: &Settings, relay: &Settings) -> Option<Secret> {
    let has_all_servers_of = |one: &Settings, other: &Settings| {
        other.servers().all(|wanted| one.servers().any(|server| server == wanted))
    };
    if !has_all_servers_of(admin, relay) || !has_all_servers_of(relay, admin) {
        return None;
    }

    // `Settings::url` leaves out the passwords.
    let mut url = Settings { dbname: relay.dbname.clone(), ..admin.clone() }.url();
    let key_password = admin.encryption.identity.as_ref().and_then(|it| it.key_password.as_ref());
    for (key, secret) in [("password", admin.password.as_ref()), ("sslpassword", key_password)] {
        if let Some(secret) = secret {
            let separator = if url.contains('?') { "&" } else { "?" };
            url.extend([separator, key, "=", &encode_url_component(secret.expose())]);
        }
    }
    Some(Secret::new(url))
}

/// Returns the options that the command for each relay repeats.
fn repeated_options(setup: &SetupArgs) -> Vec<String> {
    // Every field is named, so that the compiler points out a new option.
    let SetupArgs {
        url: _,
        inherit_url: _,
        create_table,
        partitioned,
        notify,
        share_publication,
        prune,
        timeout,
        yes,
        existing,
        existing_where,
    } = setup;
    let flags = [
        ("--create-table", *create_table),
        ("--partitioned", *partitioned),
        ("--notify", *notify),
        ("--share-publication", *share_publication),
        ("--prune", *prune),
        ("--yes", *yes),
        ("--existing=send", *existing == Some(ExistingRowsAction::Send)),
        ("--existing=skip", *existing == Some(ExistingRowsAction::Skip)),
    ];
    let given = flags.into_iter().filter(|(_, is_given)| *is_given);
    let mut options = Vec::from_iter(given.map(|(flag, _)| flag.to_owned()));
    options.push(format!("--timeout={}ms", timeout.as_millis()));
    options.extend(existing_where.iter().map(|condition| format!("--existing-where={condition}")));
    options
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn settings(text: &str) -> Settings {
        Settings::parse_with_environment(text, None, &|_| None).unwrap()
    }

    #[test]
    fn only_the_database_is_taken_from_the_relay() {
        let admin = settings(
            "host=db user=admin password='a@b&c=?' sslmode=verify-full sslcert=/c sslkey=/k \
             sslpassword=hush",
        );
        let relay = settings("postgres://relay:other@db:5432/a%3Fhost%3Dother?sslmode=disable");
        let url = admin_url_for(&admin, &relay).unwrap();
        assert_eq!(settings(url.expose()), Settings { dbname: "a?host=other".to_owned(), ..admin });
    }

    #[test]
    fn a_relay_with_any_other_server_gets_no_login() {
        let admin = settings("postgres://admin:hush@db");
        for servers in ["other", "db:5433", "db,other", "db/acme?host=other"] {
            let relay = settings(&format!("postgres://relay@{servers}"));
            assert!(admin_url_for(&admin, &relay).is_none(), "{servers}");
        }
    }

    #[test]
    fn every_option_but_the_url_is_repeated() {
        let options = "--create-table --partitioned --notify --share-publication --prune --yes \
                       --existing=skip --timeout=1500ms --existing-where=-id<5";
        let line = format!("pgoutbox init --url=host=db {options}");
        let Command::Init(arguments) = Cli::try_parse_from(line.split(' ')).unwrap().command else {
            panic!("not `init`");
        };
        assert_eq!(repeated_options(&arguments.setup).join(" "), options);
    }
}
