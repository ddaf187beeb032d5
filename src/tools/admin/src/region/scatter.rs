//! `braid admin region scatter`.

use anyhow::Result;
use braid_control::pb::ScatterRequest;
use serde::Serialize;

use super::list::bounds;
use crate::args::region::ScatterArgs;
use crate::connection::AdminSession;
use crate::output::CommandOutput;

/// How many regions will be scattered.
#[derive(Serialize)]
pub struct ScatterView {
    regions: u32,
    /// What happens to them and to the others, or why nothing does.
    said: String,
}

pub async fn run(connection: &mut AdminSession, args: ScatterArgs) -> Result<ScatterView> {
    let (start, end) = bounds(args.start.as_ref(), args.end.as_ref())?;
    let region_ids = args.ids.iter().map(|id| id.0).collect();
    let answer = connection.execute(ScatterRequest { start, end, region_ids }, "scatter").await?;
    Ok(ScatterView { regions: answer.regions, said: answer.said })
}

impl CommandOutput for ScatterView {
    fn text(&self) -> String {
        match self.regions {
            0 => format!("nothing to move: {}\n", self.said),
            _ => format!("{}\nfollow it with `braid admin rebalance`\n", self.said),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_says_what_moves_or_why_nothing_does() {
        let none = ScatterView { regions: 0, said: "r5 stays where it is".to_owned() };
        assert_eq!(none.text(), "nothing to move: r5 stays where it is\n");
        let some = ScatterView { regions: 2, said: "of 3 regions 2 get replicas on other stores".to_owned() };
        assert!(some.text().starts_with(&some.said) && some.text().contains("braid admin rebalance"));
        assert_eq!(serde_json::to_value(&some).unwrap()["said"], some.said);
    }
}
