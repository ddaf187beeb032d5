//! The room for new data, as `store list` shows it.

use braid_control::pb::Room;
use serde::Serialize;

use crate::table::{plain, size, span};

/// Sizes count one replica of each region.
#[derive(Debug, Serialize)]
pub struct RoomView {
    used_bytes: u64,
    available_bytes: u64,
    limited_by: String,
    limiting_stores: Vec<u64>,
    /// Both are absent unless the room is forecast to run out.
    growth_bytes_per_hour: Option<u64>,
    full_in_seconds: Option<u64>,
}

impl RoomView {
    /// The room in placement's response, or why it is unknown.
    pub fn of(room: Option<Room>) -> Result<Self, String> {
        let room = room.ok_or("the placement leader's response lacks it")?;
        if !room.unknown.is_empty() {
            return Err(room.unknown);
        }
        Ok(Self {
            used_bytes: room.used_bytes,
            available_bytes: room.available_bytes,
            limited_by: room.limited_by,
            limiting_stores: room.limiting_stores,
            growth_bytes_per_hour: Some(room.growth_bytes_per_hour).filter(|growth| *growth > 0),
            full_in_seconds: room.full_in_seconds,
        })
    }

    pub fn lines(&self) -> String {
        let percent = match self.available_bytes {
            0 => 100.0,
            available => 100.0 * self.used_bytes as f64 / (self.used_bytes as f64 + available as f64),
        };
        let (room, limit) = (size(self.available_bytes), plain(&self.limited_by));
        let forecast = self.growth_bytes_per_hour.zip(self.full_in_seconds).map(|(growth, seconds)| {
            format!(
                "the data grows by {} an hour, and at this rate fills the room in {}\n",
                size(growth),
                span(seconds)
            )
        });
        format!("room for new data: {room} ({percent:.1} % full), limited by {limit}\n{}", forecast.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_shown_with_its_limit_and_forecast() {
        let room = Room {
            used_bytes: 996 << 20,
            available_bytes: 4 << 20,
            limited_by: "zone \x1bc".to_owned(),
            limiting_stores: vec![5],
            ..Room::default()
        };
        let line = "room for new data: 4.0 MiB (99.6 % full), limited by zone \\x1bc\n";
        let steady = RoomView::of(Some(room.clone())).unwrap();
        assert_eq!(steady.lines(), line);
        let json = serde_json::to_value(&steady).unwrap();
        assert!(json["limiting_stores"][0] == 5 && json["full_in_seconds"].is_null(), "{json}");
        let growing = Room { growth_bytes_per_hour: 1 << 20, full_in_seconds: Some(14_400), ..room };
        let forecast = "the data grows by 1.0 MiB an hour, and at this rate fills the room in 4 h\n";
        assert_eq!(RoomView::of(Some(growing)).unwrap().lines(), [line, forecast].concat());
    }

    #[test]
    fn missing_room_is_unknown_rather_than_zero() {
        assert!(RoomView::of(None).unwrap_err().ends_with("lacks it"));
        let early = Room { unknown: "no reports".to_owned(), ..Room::default() };
        assert_eq!(RoomView::of(Some(early)).unwrap_err(), "no reports");
    }
}
