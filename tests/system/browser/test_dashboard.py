"""The dashboard's charts in a real browser."""

from typing import Any

import pytest

from tests.support.admin.statistics import record
from tests.tasks_app.admin.world import World

pytestmark = pytest.mark.slow

CHART = "document.getElementById('orbit-chart-throughput').chart"


def of_chart(page: Any, expression: str) -> Any:
    return page.evaluate(f"(chart => {expression})({CHART})")


def test_charts_have_axes_tooltips_and_a_legend_and_follow_new_data_and_the_theme(world: World, log_in, picture):
    record(world, minutes_ago=20, accepted=40, succeeded=30, failed=6, waits_ms=[2000] * 5)
    page = log_in("viewer", "/admin/?by=handler&queue=😀")
    assert "was not found" in page.inner_text("[data-orbit-live] > .orbit-notice")
    times = of_chart(page, "chart.scales.x.ticks.map(tick => tick.label)")
    assert len(times) >= 4 and all(":" in label or " " in label for label in times)
    assert of_chart(page, "[chart.scales.y.min, chart.scales.y.max]") == [0, 40]

    page.click(".orbit-legend button:has-text('Retried')")
    x = of_chart(page, "chart.getDatasetMeta(0).data[chart.data.datasets[0].data.indexOf(40)].x")
    page.hover("#orbit-chart-throughput", position={"x": x, "y": 80})
    page.wait_for_function(f"{CHART}.tooltip.opacity > 0")
    tooltip = of_chart(page, "chart.tooltip.body.flatMap(item => item.lines)")
    assert tooltip == ["Submitted: 40", "Succeeded: 30", "Failed: 6"]
    picture(page, "dashboard-tooltip")

    record(world, minutes_ago=10, accepted=70)
    page.wait_for_function(f"{CHART}.data.datasets[0].data.includes(70)", timeout=60_000)
    assert page.locator("orbit-chart canvas").count() == page.evaluate("Object.keys(Chart.instances).length") == 2
    assert page.get_attribute(".orbit-legend button:has-text('Retried')", "aria-pressed") == "false"
    assert of_chart(page, "chart.isDatasetVisible(2)") is False

    light = of_chart(page, "chart.options.scales.x.ticks.color")
    page.evaluate("document.documentElement.classList.add('dark')")
    assert of_chart(page, "chart.options.scales.x.ticks.color") != light

    assert page.locator("[data-orbit-missing]:visible, .orbit-fallback-toggle:visible").count() == 0
    page.click("summary:has-text('Show as table')")
    assert page.locator(".orbit-graph-table tbody tr:visible").count() == 60
    assert page.faults == []
