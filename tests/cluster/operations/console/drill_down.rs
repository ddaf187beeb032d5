//! The way from the first screen to the cause of slowness, as an operator goes it.

use super::browser::Browser;

/// What the console has to lead to.
#[derive(Clone, Copy)]
pub enum Cause<'a> {
    /// Of the store with this id.
    SlowDisk(u64),
    /// Of the store with this id.
    SlowNetwork(u64),
    /// The client at this address lists this prefix.
    HeavyClient { client: &'a str, prefix: &'a str },
    /// Many clients write this key.
    ContendedKey(&'a str),
}

/// Opens the first screen at `endpoint`, clicks on the suspect, and checks that the next screen shows the cause with its figures.
pub fn follow(browser: &Browser, endpoint: &str, cause: Cause<'_>) {
    let (kind, culprit) = match cause {
        Cause::SlowDisk(store) => ("Slow disk", format!("(s{store})")),
        Cause::SlowNetwork(store) => ("Slow network", format!("(s{store})")),
        Cause::HeavyClient { client, .. } => ("Heavy client", client.to_owned()),
        Cause::ContendedKey(key) => ("Contended key", key.to_owned()),
    };
    let name = kind.to_lowercase().replace(' ', "-");
    let suspect = format!("//a[@class='suspect'][starts-with(b, '{kind}')][contains(., '{culprit}')]");
    browser.open(&format!("{endpoint}/console/#/"));
    browser.shows(&suspect);
    browser.shows(&chart("Latency"));
    browser.check_layout(&format!("{name}-first"));

    browser.click(&suspect);
    browser.shows(&format!("//h1[contains(., '{culprit}')]"));
    match cause {
        Cause::SlowDisk(_) => browser.shows(&chart("Raft log sync")),
        Cause::SlowNetwork(_) => {
            browser.shows(&chart("Round trip"));
            browser.shows("//section[h2='Round trips']//td[contains(., ' ms')]");
        }
        Cause::HeavyClient { prefix, .. } => {
            browser.shows(&format!("//section[h2='Prefixes']//tr[contains(., '{prefix}')][contains(., 'Range')]"));
        }
        Cause::ContendedKey(_) => browser.shows("//div[@class='facts']/div[span='writes per second'][b!='0']"),
    }
    browser.check_layout(&format!("{name}-cause"));
}

/// The path of a chart that has values.
pub fn chart(title: &str) -> String {
    format!("//figure[figcaption/b='{title}']//*[local-name()='path'][@d!='']")
}
