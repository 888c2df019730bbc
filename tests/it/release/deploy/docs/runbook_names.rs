//! Tests that the commands, settings, messages and `status` lines that the runbooks name exist. An
//! operator follows a runbook literally, and has no time to guess what a name has become.
//!
//! The names come from the lists in `tests/surface`, which other tests compare with the program.
//! Lines and messages come from the source code, because most of them appear only during a fault.

use regex::Regex;

use crate::common::{read_repo_file, repo_path};
use crate::support::markdown::markdown_pages;
use crate::support::markdown::{code_blocks, code_spans, paragraphs, section};
use crate::support::surface_list::{Entries, read_list, read_source_code, regex_captures};

in_fast_suite!(everything_that_a_runbook_names_exists);

fn everything_that_a_runbook_names_exists() {
    let product = Product::read();
    let mut runbooks = markdown_pages();
    runbooks.retain(|(path, _)| path.starts_with(repo_path("docs/runbooks")));
    assert!(runbooks.len() > 30, "only {} runbooks were found", runbooks.len());

    let mut errors = Vec::new();
    for (path, page) in runbooks {
        for name in product.unknown_names(&page) {
            errors.push(format!("{}: unknown {name}", path.display()));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn each_kind_of_wrong_name_is_detected() {
    let product = Product::read();
    for (page, unknown) in [
        ("Run `pgoutbox parked purge`.", "command `pgoutbox parked purge`"),
        ("```sh\npgoutbox status --skip # why\n```", "flag `pgoutbox status --skip`"),
        ("Run `pgoutbox check` with `--prune`.", "flag `--prune`"),
        ("Read `state` and `reason` in `pgoutbox status`.", "status line `reason`"),
        ("Run `pgoutbox status`, and read:\n\n- `lag`\n- `rows`", "status line `rows`"),
        ("Look at the line `publication`.", "status line `publication`"),
        ("Raise `parking.window`.", "setting `parking.window`"),
        ("Set `monitor: {wal_disk_size: 5GiB}`.", "name `wal_disk_size`"),
        ("Watch `pgoutbox_parked_shares`.", "name `pgoutbox_parked_shares`"),
        ("Set `PGOUTBOX_STAY_UP=true`.", "name `PGOUTBOX_STAY_UP`"),
        ("The log says `cannot audit N chairs`.", "message `cannot audit N chairs`"),
    ] {
        assert_eq!(product.unknown_names(page), [unknown], "{page}");
    }
}

#[test]
fn the_reference_explains_every_status_line() {
    let reference = section(&read_repo_file("docs/diagnostics.md"), "`status` line by line");
    let (table, _subsections) = reference.split_once("\n### ").unwrap();
    let first_column = Vec::from_iter(regex_captures(r"(?m)^\| (`[^|]+)\|", table));
    let explained = Entries::from_iter(code_spans(&first_column.concat()));
    assert_eq!(explained, status_labels());
}

/// The names that a runbook may use.
struct Product {
    /// Each command, alone and with each of its flags, as in `pgoutbox status --json`.
    commands: Entries,
    status_labels: Entries,
    states: Entries,
    /// The paths of the configuration keys and of the fields of `/status`, as in `http.listen`.
    paths: Entries,
    /// Every word of the surface lists, and the names that the source code puts in quotes or
    /// backticks. The latter include the settings of PostgreSQL that the relay knows.
    names: Entries,
    code_without_comments: String,
}

impl Product {
    fn read() -> Self {
        let lists = ["yaml.txt", "json.txt", "json-conditional.txt", "metrics.txt", "alerts.txt"];
        let surface = Vec::from_iter(lists.into_iter().flat_map(read_list)).join("\n");
        let source_code = read_source_code(&["src", "crates"]);
        let mut names = regex_captures(r"(\w+)", &surface);
        names.extend(source_code.split(['"', '`']).map(str::to_owned));

        let is_comment = |line: &&str| line.trim_start().starts_with("//");
        let code_lines = Vec::from_iter(source_code.lines().filter(|line| !is_comment(line)));

        let state_code = read_source_code(&["crates/relay/src/status/state.rs"]);
        Self {
            commands: read_list("cli.txt"),
            status_labels: status_labels(),
            states: regex_captures(r#"Self::\w+(?: \{ \.\. \})? => "(\w+)""#, &state_code),
            paths: regex_captures(r"(?m)^(?:/status )?\.(\S+)", &surface),
            names,
            code_without_comments: code_lines.join("\n"),
        }
    }

    /// Describes each name on `page` that does not exist.
    fn unknown_names(&self, page: &str) -> Vec<String> {
        let mut unknown = self.unknown_commands(page);
        unknown.extend(self.unknown_status_lines(page));
        unknown.extend(self.unknown_settings(page));
        unknown.extend(self.unknown_messages(page));
        unknown
    }

    fn unknown_commands(&self, page: &str) -> Vec<String> {
        let spans = code_spans(page);
        let code = [spans.join("\n"), code_blocks(page, "sh").concat()].join("\n");
        let mut unknown = Vec::new();
        let mut commands_on_page = Vec::new();

        // A command line ends at a comment or a pipe. Its subcommands are the lowercase words
        // before the first flag, because placeholders are in capitals.
        for line in regex_captures(r"(?m)(?:^|-- )(pgoutbox [^#|\n]+)", &code) {
            let is_subcommand = |word: &&str| word.chars().all(|c| c.is_ascii_lowercase());
            let command = Vec::from_iter(line.split_whitespace().take_while(is_subcommand));
            let command = command.join(" ");
            if !self.commands.contains(&command) {
                unknown.push(format!("command `{command}`"));
            }
            for flag in regex_captures(r" (--?[a-z][\w-]*)", &line) {
                if !self.commands.contains(&format!("{command} {flag}")) {
                    unknown.push(format!("flag `{command} {flag}`"));
                }
            }
            commands_on_page.push(command);
        }

        // A flag on its own must belong to one of the page's commands.
        for flag in regex_captures(r"(?m)^(--?[a-z][\w-]*)(?: [A-Z]+)?$", &spans.join("\n")) {
            let has_flag = |command| self.commands.contains(&format!("{command} {flag}"));
            if !commands_on_page.iter().any(has_flag) {
                unknown.push(format!("flag `{flag}`"));
            }
        }
        unknown
    }

    /// In a paragraph about `status` or about a line, a single word in backticks reads as a line's
    /// label, unless it is a state or a command. A label of several words counts as a message.
    fn unknown_status_lines(&self, page: &str) -> Vec<String> {
        let is_about_lines =
            Regex::new(r"`(pgoutbox )?status( --verbose)?`|\blines?\s`|`\slines?\b").unwrap();
        let mut unknown = Vec::new();
        for paragraph in paragraphs(page).iter().filter(|it| is_about_lines.is_match(it)) {
            for word in regex_captures(r"(?m)^([a-z]+)$", &code_spans(paragraph).join("\n")) {
                let is_known = self.status_labels.contains(&word)
                    || self.states.contains(&word)
                    || self.commands.contains(&format!("pgoutbox {word}"));
                if !is_known {
                    unknown.push(format!("status line `{word}`"));
                }
            }
        }
        unknown
    }

    /// Checks the paths of settings, and the names of alerts and of whatever has an underscore,
    /// which includes settings, metrics and environment variables.
    fn unknown_settings(&self, page: &str) -> Vec<String> {
        let spans = code_spans(page).join("\n");
        let mut unknown = Vec::new();

        // A dotted name that starts with none of our keys is a table, a file or a broker's setting.
        for path in regex_captures(r"(?m)^(\w+(?:\.\w+)+)(?:$|:)", &spans) {
            let (section, _) = path.split_once('.').unwrap();
            if self.has_path(section) && !self.has_path(&path) {
                unknown.push(format!("setting `{path}`"));
            }
        }

        // The page's examples introduce further names, such as columns. Other tests run its queries
        // and load its YAML.
        let examples = [code_blocks(page, "sql"), code_blocks(page, "yaml")].concat();
        let names_in_examples = regex_captures(r"(\w+)", &examples.concat());
        let name_pattern = r"(?m)(?:^|[{,] ?)(Pgoutbox\w+|[A-Za-z]+_\w+)(?:$|[:=])";
        for name in regex_captures(name_pattern, &spans) {
            if !self.names.contains(&name) && !names_in_examples.contains(&name) {
                unknown.push(format!("name `{name}`"));
            }
        }
        unknown
    }

    /// Whether `path` is a known path, or the end of one, as `shard.of` is.
    fn has_path(&self, path: &str) -> bool {
        let suffix = format!(".{path}");
        self.paths.iter().any(|known| known == path || known.ends_with(&suffix))
    }

    /// Checks quotes of the program's output, which are phrases that start in lowercase and are no
    /// shell commands. A word in capitals stands for a value.
    fn unknown_messages(&self, page: &str) -> Vec<String> {
        let is_command = Regex::new(r"^(pgoutbox|helm|kubectl|systemctl) ").unwrap();
        let placeholder = Regex::new(r"\b[A-Z]+\b").unwrap();
        let phrases = regex_captures(r"(?m)^([a-z]+ [\w ,']+)$", &code_spans(page).join("\n"));

        let mut unknown = Vec::new();
        for phrase in phrases.iter().filter(|phrase| !is_command.is_match(phrase)) {
            let is_in_code = |part: &str| self.code_without_comments.contains(part.trim());
            if !placeholder.split(phrase).all(is_in_code) {
                unknown.push(format!("message `{phrase}`"));
            }
        }
        unknown
    }
}

/// Returns the label of every line that `pgoutbox status` can print.
fn status_labels() -> Entries {
    let code = read_source_code(&[
        "crates/service/src/status/lines.rs",
        "crates/service/src/status/lines",
        "src/cli/status.rs",
        "src/cli/status",
    ]);
    let mut labels = regex_captures(r#"(?:StatusLine::new\(\s*|let label = )"([^"]+)""#, &code);
    // A problem is labeled with its severity, and has indented lines such as `fix`.
    let alert_code = read_source_code(&["crates/config/src/alerts.rs"]);
    let (_, severity_code) = alert_code.split_once("impl Severity {").unwrap();
    let (severity_code, _) = severity_code.split_once("\n}").unwrap();
    labels.extend(regex_captures(r#"=> "(\w+)""#, severity_code));
    labels.extend(regex_captures(r#"\("(\w+)", entry\."#, &code));
    labels
}
