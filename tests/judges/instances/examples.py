"""Fixed stories, keyed by name. In each, a participant can fare worse with several instances than with one."""

from typing import Final

from tests.judges.instances.stories import Deploy, Duplicates, Failover, Kill, Stall, Story, Stuck

EXAMPLES: Final = {
    "failing-confirm": Story(4, 45, (Stuck(1, "confirm", 2),), ending="retry"),
    "frozen-instance": Story(2, 25, (Stall(1, "frozen", "confirm", 25),)),
    "hung-confirm": Story(2, 25, (Stall(1, "hung", "confirm", 25),)),
    "lost-vote": Story(4, 1, failover=Failover(8, voter_dies=True)),
    "double-click": Story(1, 1, (Deploy(0, 20), Duplicates(1, 300))),
    "short": Story(2, 2, (Stuck(0, "confirm", 0), Stall(0, "slow", "confirm", 0.3), Kill(1, 0, "confirm")), "start"),
}
