//! How stores learn each other's addresses.

use prost::Message as _;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_heartbeats_answer_names_only_new_stores_also_from_a_new_leader() {
    let mut group = Group::start(1).await;
    let store_id = group.register(newcomer("first")).await.store_id;
    for number in 1..40 {
        group.register(newcomer(&format!("store{number}"))).await;
    }
    let beat = |stores_version| StoreHeartbeatRequest {
        cluster_id: CLUSTER.0,
        store_id,
        incarnation: 1,
        stores_version,
        ..Default::default()
    };
    let whole = group.beat(beat(0)).await;
    assert_eq!(whole.stores.len(), 40);
    let added = group.register(newcomer("last")).await.store_id;
    let news = group.beat(beat(whole.stores_version)).await;
    assert_eq!(news.stores.iter().map(|store| store.id).collect::<Vec<_>>(), [added, store_id]);

    group.stop(1).await;
    group.open(1).await;
    let same = group.beat(beat(news.stores_version)).await;
    assert!(same.stores.len() == 1 && same.encoded_len() < 1_024, "{same:?}");
    assert_eq!(group.beat(beat(whole.stores_version)).await.stores.len(), 41, "this leader never had that version");
    group.stop_all().await;
}
