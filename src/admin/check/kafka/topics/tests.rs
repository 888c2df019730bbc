use super::*;
use crate::report::finding::Level;
use crate::sink::kafka::cluster::ErrorContext;

const MIB: usize = 1024 * 1024;

/// As a cluster of three brokers has it where nobody changed anything but the copies.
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
    FoundTopic { name: name.to_owned(), copies: 3, in_sync: (0, 3), settings }
}

fn with(name: &str, value: &str) -> FoundTopic {
    let mut topic = healthy("t");
    topic.settings.insert(name.to_owned(), value.to_owned());
    topic
}

fn site(user: Option<&str>) -> ErrorContext {
    ErrorContext {
        brokers: "b:9092".to_owned(),
        user: user.map(str::to_owned),
        ..ErrorContext::default()
    }
}

fn lines(topics: Vec<FoundTopic>, size: usize, max_event_size: usize) -> Vec<String> {
    let cluster = Cluster { site: site(None), size, topics, ..Cluster::default() };
    let findings = judge("sink `events`", &cluster, max_event_size).into_iter();
    let faults = findings.filter(|finding| finding.severity != Level::Ok);
    faults.map(|it| format!("{}: {} | {}", it.severity, it.message, it.fix.unwrap())).collect()
}

/// The one fault of a topic.
#[track_caller]
fn fault(topic: FoundTopic) -> String {
    match lines(vec![topic], 3, MIB).as_slice() {
        [line] => line.clone(),
        lines => panic!("{lines:#?}"),
    }
}

#[test]
fn a_healthy_topic_is_silent() {
    assert_eq!(lines(vec![healthy("t")], 3, MIB), [""; 0]);
    // The only broker there is.
    let single = FoundTopic { copies: 1, in_sync: (0, 1), ..with("min.insync.replicas", "1") };
    assert_eq!(lines(vec![single], 1, MIB), [""; 0]);
    assert_eq!(lines(vec![with("retention.ms", "-1")], 3, MIB), [""; 0]);
}

#[test]
fn an_event_that_a_topic_refuses_for_its_size_is_foreseen() {
    assert_eq!(lines(vec![healthy("a")], 3, 16 * MIB), [""; 0], "both defaults");
    insta::assert_snapshot!(lines(vec![healthy("a"), healthy("b")], 3, 8 * MIB).join("\n"), @"warning: topics `a`, `b`: `max.message.bytes` is 1048588, but `max_event_size` is 8388608: an event between these sizes is undeliverable and blocks its ordering key (raise the topic limit or set `max_event_size: 1048588`) | `kafka-configs.sh --bootstrap-server b:9092 --alter --entity-type topics --entity-name a --add-config max.message.bytes=9438208`, and repeat for the other topics");
}

#[test]
fn copies_are_held_against_what_an_ack_asks_for() {
    let of = |copies, least| FoundTopic {
        copies,
        in_sync: (0, copies),
        ..with("min.insync.replicas", least)
    };
    assert!(fault(of(1, "1")).contains("has replication factor 1"));
    assert!(fault(of(2, "1")).contains("an event may be acknowledged by a single replica"));
    assert!(fault(of(2, "2")).contains("2 of 2 replicas: writes fail while any replica"));
    assert!(fault(of(3, "1")).ends_with("--add-config min.insync.replicas=2`"));
    assert!(fault(of(3, "3")).ends_with("--add-config min.insync.replicas=2`"));
    let behind = FoundTopic { in_sync: (4, 1), ..healthy("t") };
    assert!(fault(behind).starts_with("error: topic `t`: partition 4 has 1 of 3 replicas in sync"));
    let unclean = with("unclean.leader.election.enable", "true");
    assert!(fault(unclean).ends_with("unclean.leader.election.enable=false`"));
}

#[test]
fn what_a_topic_decides_by_age_counts_from_the_commit() {
    assert!(fault(with("retention.ms", "3600000")).contains("3600000 (1h)"));
    let before = fault(with("message.timestamp.before.max.ms", "7200000"));
    assert!(before.contains("7200000 (2h): an event with an older commit time"));
    assert!(fault(with("message.timestamp.difference.max.ms", "1000")).contains("(1s)"));
    assert!(
        fault(with("message.timestamp.after.max.ms", "0")).contains("ahead of the broker clock")
    );
    let mut broker_time = with("retention.ms", "3600000");
    broker_time.settings.insert("message.timestamp.type".to_owned(), "LogAppendTime".to_owned());
    assert_eq!(lines(vec![broker_time], 3, MIB), [""; 0]);
}

#[test]
fn compaction_keeps_the_last_event_of_a_key_only() {
    assert!(
        fault(with("cleanup.policy", "compact,delete")).contains("only the latest event per key")
    );
}

#[test]
fn what_may_not_be_read_is_said_to_be_unknown() {
    let topic = FoundTopic { settings: std::collections::BTreeMap::new(), ..healthy("t") };
    let cluster = Cluster {
        site: site(Some("relay")),
        size: 3,
        topics: vec![topic],
        missing: vec!["gone".to_owned()],
        ..Cluster::default()
    };
    let lines: Vec<String> =
        judge("sink `events`", &cluster, MIB).iter().map(ToString::to_string).collect();
    insta::assert_snapshot!(lines.join("\n"), @"
    warning  sink `events`: topic `gone` does not exist: its events are parked unless the brokers auto-create topics
             fix: `kafka-topics.sh --bootstrap-server b:9092 --create --topic gone`
    ok       sink `events`: topic `t`: size limits, replication and retention are not checked because the relay is not authorized to read the topic configuration
             fix: `kafka-acls.sh --bootstrap-server b:9092 --add --allow-principal User:relay --operation DescribeConfigs --topic t`
    ");
}

#[test]
fn no_acl_is_advised_for_a_service_without_describe_configs() {
    let topic = FoundTopic { settings: std::collections::BTreeMap::new(), ..healthy("t") };
    let cluster = Cluster {
        size: 3,
        topics: vec![topic],
        lacks_describe_configs: true,
        ..Cluster::default()
    };
    let findings = judge("sink `events`", &cluster, MIB);
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].severity, Level::Ok);
    assert!(findings[0].message.contains("the brokers do not support"), "{}", findings[0]);
    assert!(findings[0].fix.is_none());
}
