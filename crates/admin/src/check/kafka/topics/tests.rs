//! Tests the findings that `pgoutbox check` reports for Kafka topics, on cluster descriptions that
//! need no broker.

use pgoutbox_config::CreateTopics;
use pgoutbox_report::finding::Level;
use pgoutbox_sink_kafka::cluster::ErrorContext;

use super::*;

const MIB: usize = 1024 * 1024;
const BROKER_COUNT: usize = 3;
const NO_TOMBSTONES: bool = false;
const NO_PROBLEMS: [&str; 0] = [];

/// Returns a topic with Kafka's default settings, except for three replicas and
/// `min.insync.replicas=2`.
fn healthy(name: &str) -> FoundTopic {
    let settings = [
        ("cleanup.policy", "delete"),
        ("max.message.bytes", "1048588"),
        ("message.timestamp.after.max.ms", "3600000"),
        ("message.timestamp.before.max.ms", "9223372036854775807"),
        ("message.timestamp.type", "CreateTime"),
        ("min.insync.replicas", "2"),
        ("retention.ms", "604800000"),
        ("unclean.leader.election.enable", "false"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    // `in_sync` describes the partition with the fewest in-sync replicas, as `(partition ID, number
    // of in-sync replicas)`.
    FoundTopic { name: name.to_owned(), replication_factor: 3, in_sync: (0, 3), settings }
}

/// Returns a healthy topic `t` with one setting changed.
fn topic_with(name: &str, value: &str) -> FoundTopic {
    let mut topic = healthy("t");
    topic.settings.insert(name.to_owned(), value.to_owned());
    topic
}

/// Returns the broker address and the user that appear in the commands of fixes.
fn fix_context(user: Option<&str>) -> ErrorContext {
    ErrorContext {
        brokers: "b:9092".to_owned(),
        user: user.map(str::to_owned),
        ..ErrorContext::default()
    }
}

/// Checks the topics, and formats each warning and error as `severity: message | fix`.
fn problems(topics: Vec<FoundTopic>, broker_count: usize, max_event_size: usize) -> Vec<String> {
    let cluster =
        Cluster { error_context: fix_context(None), broker_count, topics, ..Cluster::default() };
    let findings = check("sink `events`", &cluster, max_event_size, NO_TOMBSTONES).into_iter();
    let faults = findings.filter(|finding| finding.severity != Level::Ok);
    faults
        .map(|fault| format!("{}: {} | {}", fault.severity, fault.message, fault.fix.unwrap()))
        .collect()
}

/// Returns the only problem of `topic`, and panics if it has none or several.
#[track_caller]
fn only_problem(topic: FoundTopic) -> String {
    match problems(vec![topic], BROKER_COUNT, MIB).as_slice() {
        [line] => line.clone(),
        lines => panic!("{lines:#?}"),
    }
}

#[test]
fn a_healthy_topic_has_no_problems() {
    assert_eq!(problems(vec![healthy("t")], BROKER_COUNT, MIB), NO_PROBLEMS);
    // One replica is enough in a cluster of one broker.
    let single = FoundTopic {
        replication_factor: 1,
        in_sync: (0, 1),
        ..topic_with("min.insync.replicas", "1")
    };
    let broker_count = 1;
    assert_eq!(problems(vec![single], broker_count, MIB), NO_PROBLEMS);
    assert_eq!(problems(vec![topic_with("retention.ms", "-1")], BROKER_COUNT, MIB), NO_PROBLEMS);
}

#[test]
fn a_topic_limit_below_a_configured_max_event_size_gets_a_warning() {
    // 16 MiB is the default `max_event_size`, which gets no warning together with Kafka's default
    // limit.
    assert_eq!(problems(vec![healthy("a")], BROKER_COUNT, 16 * MIB), NO_PROBLEMS, "both defaults");
    // The suggested limit of 9438208 bytes is 8 MiB, plus a margin of one eighth and 1 KiB.
    insta::assert_snapshot!(problems(vec![healthy("a"), healthy("b")], BROKER_COUNT, 8 * MIB).join("\n"), @"warning: topics `a`, `b`: `max.message.bytes` is 1048588, but `max_event_size` is 8388608: an event between these sizes is undeliverable and blocks its ordering key (raise the topic limit or set `max_event_size: 1048588`) | `kafka-configs.sh --bootstrap-server b:9092 --alter --entity-type topics --entity-name a --add-config max.message.bytes=9438208`, and repeat for the other topics");
}

#[test]
fn replication_settings_that_risk_durability_or_availability_are_reported() {
    let replicated = |replicas, min_in_sync| FoundTopic {
        replication_factor: replicas,
        in_sync: (0, replicas),
        ..topic_with("min.insync.replicas", min_in_sync)
    };
    assert!(only_problem(replicated(1, "1")).contains("has replication factor 1"));
    assert!(
        only_problem(replicated(2, "1"))
            .contains("an event may be acknowledged by a single replica")
    );
    assert!(
        only_problem(replicated(2, "2")).contains("2 of 2 replicas: writes fail while any replica")
    );
    assert!(only_problem(replicated(3, "1")).ends_with("--add-config min.insync.replicas=2`"));
    assert!(only_problem(replicated(3, "3")).ends_with("--add-config min.insync.replicas=2`"));

    let behind = FoundTopic { in_sync: (4, 1), ..healthy("t") };
    assert!(
        only_problem(behind)
            .starts_with("error: topic `t`: partition 4 has 1 of 3 replicas in sync")
    );

    let unclean = topic_with("unclean.leader.election.enable", "true");
    assert!(only_problem(unclean).ends_with("unclean.leader.election.enable=false`"));
}

#[test]
fn short_time_limits_are_reported_unless_the_topic_uses_log_append_time() {
    // A record carries its event's commit time, so a delayed event can violate these limits.
    // `LogAppendTime` replaces that timestamp.
    assert!(only_problem(topic_with("retention.ms", "3600000")).contains("3600000 (1h)"));
    let before = only_problem(topic_with("message.timestamp.before.max.ms", "7200000"));
    assert!(before.contains("7200000 (2h): an event with an older commit time"));
    assert!(
        only_problem(topic_with("message.timestamp.difference.max.ms", "1000")).contains("(1s)")
    );
    assert!(
        only_problem(topic_with("message.timestamp.after.max.ms", "0"))
            .contains("ahead of the broker clock")
    );

    let mut broker_time = topic_with("retention.ms", "3600000");
    broker_time.settings.insert("message.timestamp.type".to_owned(), "LogAppendTime".to_owned());
    assert_eq!(problems(vec![broker_time], BROKER_COUNT, MIB), NO_PROBLEMS);
}

#[test]
fn a_compacted_topic_without_tombstones_is_a_problem() {
    let problem = only_problem(topic_with("cleanup.policy", "compact,delete"));
    assert!(problem.contains("only the latest event per key"), "{problem}");
}

#[test]
fn a_compacted_topic_with_tombstones_gets_a_note_that_does_not_end_compaction() {
    let topics = vec![topic_with("cleanup.policy", "compact,delete")];
    let cluster = Cluster { broker_count: BROKER_COUNT, topics, ..Cluster::default() };
    insta::assert_snapshot!(check("sink `events`", &cluster, MIB, /* tombstones */ true)[0], @"
    note     sink `events`: topic `t`: `cleanup.policy` is `compact,delete`: compaction keeps only the latest event per key, and events without a key (NULL aggregate ID) are rejected
             fix: if consumers need every event, use a topic that is not compacted
    ");
}

#[test]
fn missing_topics_and_unreadable_settings_are_reported_with_fixes() {
    let topic = FoundTopic { settings: std::collections::BTreeMap::new(), ..healthy("t") };
    let cluster = Cluster {
        error_context: fix_context(Some("relay")),
        broker_count: BROKER_COUNT,
        topics: vec![topic],
        missing: vec!["gone".to_owned()],
        ..Cluster::default()
    };
    let lines: Vec<String> = check("sink `events`", &cluster, MIB, NO_TOMBSTONES)
        .iter()
        .map(ToString::to_string)
        .collect();
    insta::assert_snapshot!(lines.join("\n"), @"
    warning  sink `events`: topic `gone` does not exist: its events are parked unless the brokers auto-create topics
             fix: `kafka-topics.sh --bootstrap-server b:9092 --create --topic gone`
    note     sink `events`: topic `t`: size limits, replication and retention are not checked because the relay is not authorized to read the topic configuration
             fix: `kafka-acls.sh --bootstrap-server b:9092 --add --allow-principal User:relay --operation DescribeConfigs --topic t`
    ");
}

#[test]
fn a_chosen_replication_factor_that_does_not_suit_the_cluster_is_reported() {
    let fix = |replicas, known_brokers, configured| {
        let options = CreateTopics { replication_factor: configured, ..CreateTopics::default() };
        let creation = TopicCreation { options, replicas: Some(replicas), known_brokers };
        replication_finding("sink `events`", &creation).and_then(|finding| finding.fix)
    };
    assert!(fix(3, 2, None).unwrap().contains("`replication_factor: 2`"));
    assert!(fix(1, 5, None).unwrap().contains("`replication_factor: 3`"));
    assert_eq!([fix(3, 3, None), fix(1, 1, None), fix(1, 3, Some(1))], [None, None, None]);
}

#[test]
fn no_acl_is_advised_for_a_service_without_describe_configs() {
    let topic = FoundTopic { settings: std::collections::BTreeMap::new(), ..healthy("t") };
    let cluster = Cluster {
        broker_count: BROKER_COUNT,
        topics: vec![topic],
        lacks_describe_configs: true,
        ..Cluster::default()
    };
    let findings = check("sink `events`", &cluster, MIB, NO_TOMBSTONES);
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].severity, Level::Ok);
    assert!(findings[0].message.contains("the brokers do not support"), "{}", findings[0]);
    assert!(findings[0].fix.is_none());
}

#[test]
fn one_command_grants_read_on_all_topics_that_lack_it() {
    let topics = vec![healthy("a"), healthy("b"), healthy("c")];
    let cluster = Cluster { topics, ..Cluster::default() };
    assert!(read_access_note("sink `events`", &cluster, Ok(Vec::new())).is_none());

    let denied = vec!["a".to_owned(), "c".to_owned()];
    let note = read_access_note("sink `events`", &cluster, Ok(denied)).unwrap().to_string();
    assert!(note.contains("topics `a`, `c`: a crash or takeover can repeat events"), "{note}");
    assert!(note.contains("--operation Read --topic a --topic c`"), "{note}");
}

#[test]
fn a_failed_probe_of_read_access_is_noted() {
    let cluster = Cluster { topics: vec![healthy("a")], ..Cluster::default() };
    let failure = Failure::transient("no answer");
    let note = read_access_note("sink `events`", &cluster, Err(failure)).unwrap();
    assert_eq!(note.severity, Level::Ok);
    assert!(note.message.contains("is not checked: no answer"), "{note}");
}
