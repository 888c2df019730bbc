//! Tests a polling lease that ends far in the future, as after the database's clock has stepped
//! back.

use serde_json::Value;

use super::{Fixture, Instance, Mode, entry_of};
use crate::support::Server;

/// Adds two hours to every renewal of the lease.
const POSTDATE_RENEWALS_SQL: &str = "
    CREATE FUNCTION postdate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        NEW.held_until := NEW.held_until + interval '2 hours';
        RETURN NEW;
    END $$;
    CREATE TRIGGER postdate BEFORE UPDATE ON pgoutbox.relay FOR EACH ROW
    WHEN (NEW.held_until - clock_timestamp() BETWEEN interval '5 s' AND interval '1 min')
    EXECUTE FUNCTION postdate()";

const EPOCH_SQL: &str = "SELECT epoch FROM pgoutbox.relay WHERE slot = current_database()";

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_in_the_far_future_lasts_only_while_it_is_renewed() {
    let fixture = Fixture::new(Server::Oldest, Mode::Polling).await;
    let sql = fixture.database.sql();
    sql.run(POSTDATE_RENEWALS_SQL).await;
    let mut active = Instance::start_active(&fixture.settings_with_path("/active")).await;
    // This timeout makes the standby reconnect several times within the length of a lease.
    let settings =
        fixture.settings_with_path("/standby").with("source.postgres.wal_sender_timeout", "10s");
    let mut standby = active.start_standby(&settings).await;

    // The standby watches the renewals for longer than a lease lasts, and leaves the holder alone.
    let epoch = sql.value(EPOCH_SQL).await;
    let later = sql.value("SELECT clock_timestamp() + interval '2 hours 35 s'").await.unwrap();
    let is_renewed = format!(
        "SELECT held_until > '{later}' FROM pgoutbox.relay WHERE slot = current_database()"
    );
    fixture.wait_until_true(&is_renewed).await;
    assert_eq!(sql.value(EPOCH_SQL).await, epoch);
    assert_eq!(fixture.deliver_order(1).await, "/active");

    // The holder is frozen, because a standby on the same host would see that it has exited.
    active.relay.signal("STOP");
    assert_eq!(fixture.deliver_order(2).await, "/standby");
    let has_replaced_holder =
        |it: &Value| it["active"]["name"] == standby.name && entry_of(it, &active.name).is_none();
    standby.relay.wait_status("the end of the holder's entry", has_replaced_holder).await;
}
