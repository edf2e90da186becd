//! The section of the status page that shows the described consumers.

use postrider_lookup::watch::Watched;

use super::labels::duration;
use super::markup::Markup;
use super::sections::command;
use crate::health::HealthState;
use crate::http::consumer_table::{COLUMNS, cells, explanation, rows};

pub(super) fn consumers(page: &mut Markup, health_state: &HealthState, slot: &str) {
    page.tag("<section id=\"consumers\"><h2>Consumers</h2>");
    let Some(reading) = health_state.peers().consumers else {
        page.tag(
            "<p>Known only while this relay is active, from a few seconds after its start.</p></section>",
        );
        return;
    };
    page.tag("<p class=\"since\">Read once a minute, most recently <time>");
    page.text(duration(reading.age())).tag("</time> ago.</p><table class=\"consumers\"><thead><tr>");
    for column in COLUMNS {
        page.tag("<th scope=\"col\">").tag(column).tag("</th>");
    }
    page.tag("</tr></thead>");
    for consumer in rows(&reading) {
        row(page, consumer, slot);
    }
    page.tag("</table></section>");
}

fn row(page: &mut Markup, consumer: &Watched, slot: &str) {
    let is_well = consumer.problems.is_empty();
    page.tag(if is_well { "<tbody>" } else { "<tbody class=\"warning\">" });
    let [name, figures @ ..] = cells(consumer);
    page.tag("<tr><th scope=\"row\">").text(name).tag("</th>");
    for (column, figure) in COLUMNS.into_iter().skip(1).zip(figures) {
        page.tag("<td data-column=\"")
            .tag(column)
            .tag("\"><span class=\"n\">")
            .text(figure)
            .tag("</span></td>");
    }
    page.tag("</tr>");
    if let Some(next) = &consumer.next {
        page.tag("<tr class=\"advice\"><td colspan=\"").text(COLUMNS.len()).tag("\">");
        if !is_well {
            page.tag("<p>").text(explanation(consumer)).tag("</p>");
        }
        command(page, next, slot);
        page.tag("</td></tr>");
    }
    page.tag("</tbody>");
}
