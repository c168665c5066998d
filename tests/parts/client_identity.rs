//! The rules by which a client recognizes its cluster.

use std::time::Duration;

use distribkv_client::identity::Instance::{self, Pending, Private, Public, Unsupported};
use distribkv_client::identity::Origin::{Configured, Discovered};
use distribkv_client::identity::Rejection::{Stranger, Unconfirmed};
use distribkv_client::identity::{Home, Identity};

fn node(instance: Instance) -> Identity {
    Identity { base_id: 1, keyspace: (instance != Unsupported).then_some((1, 0)), instance }
}

#[test]
fn a_discovered_node_needs_the_ids_of_the_endpoint() {
    for (endpoint, discovered, expected) in [
        (Public(7), node(Public(7)), Ok(())),
        (Public(7), node(Public(8)), Err(Stranger)),
        (Public(7), node(Pending), Err(Unconfirmed)),
        (Public(7), node(Unsupported), Err(Stranger)),
        (Public(7), Identity { keyspace: Some((1, 5)), ..node(Public(7)) }, Err(Stranger)),
        // The keyspace was restored.
        (Public(7), Identity { base_id: 2, ..node(Public(7)) }, Ok(())),
        (Private(7), node(Private(8)), Err(Stranger)),
        (Private(7), node(Unsupported), Ok(())),
        (Private(7), Identity::of_header(2), Err(Stranger)),
        (Unsupported, node(Private(7)), Ok(())),
        (Unsupported, node(Public(7)), Err(Stranger)),
        (Pending, node(Public(7)), Err(Unconfirmed)),
    ] {
        let mut home = Home::default();
        assert_eq!(home.check(Discovered, Some(discovered)), Err(Unconfirmed));
        assert_eq!(home.check(Configured, Some(node(endpoint))), Ok(()));
        assert_eq!(home.check(Discovered, Some(discovered)), expected, "{endpoint:?}, {discovered:?}");
        assert_eq!(home.check(Discovered, None), Err(Unconfirmed));
    }
}

#[test]
fn an_upgrade_is_no_adoption_but_a_wipe_is() {
    let mut home = Home::default();
    for instance in [Unsupported, Pending, Private(7), Unsupported] {
        assert_eq!(home.check(Configured, Some(node(instance))), Ok(()));
    }
    home.served(node(Unsupported));
    home.conclude(&[Some(node(Pending))], Duration::ZERO);
    assert_eq!((home.check(Configured, Some(node(Private(8)))), home.adoptions()), (Err(Stranger), 0));
    home.conclude(&[Some(node(Private(8)))], Duration::ZERO);
    assert_eq!((home.check(Configured, Some(node(Private(8)))), home.adoptions()), (Ok(()), 1));
    assert_eq!(home.check(Discovered, Some(node(Private(7)))), Err(Stranger));
}

#[test]
fn a_new_client_stays_with_the_first_cluster_that_serves_it() {
    let (mut home, leftover, restored) = (Home::default(), node(Public(7)), node(Public(8)));
    assert_eq!([leftover, restored].map(|it| home.check(Configured, Some(it))), [Ok(()), Ok(())]);
    home.served(restored);
    assert_eq!([leftover, restored].map(|it| home.check(Configured, Some(it))), [Err(Stranger), Ok(())]);
}

#[test]
fn a_silent_endpoint_has_time_to_restart() {
    let (mut home, answers) = (Home::default(), [None, Some(node(Public(8)))]);
    for (seconds, adoptions) in [([0, 4], 0), ([60, 64], 0), ([120, 125], 1)] {
        home.served(node(Public(7)));
        for second in seconds {
            home.conclude(&answers, Duration::from_secs(second));
        }
        assert_eq!(home.adoptions(), adoptions);
    }
}
