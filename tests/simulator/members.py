"""The promises about membership: retired sites never count, and weights follow current counts.

`Oracles` checks the other promises for the current members. A new site is therefore awaited like
any honest site, and a retired site can neither hold up a round nor lower f.
"""

from collections.abc import Callable

from comlad.rounds.device_settings import Devices
from comlad_server.coordinator import Tally
from simulator.methods import subset_size
from simulator.scenario import Scenario, Site


class MemberOracle:
    """Checks the devices and the weights of each step.

    Args:
        violate: Called with the description of a violation.
    """

    def __init__(self, scenario: Scenario, violate: Callable[[str], None]) -> None:
        self._violate = violate
        self._uses_scripts = scenario.uses_scripts
        self._first_count = scenario.devices["count"]
        # The samples are split among the devices that the experiment does not list as attackers.
        self._data_owners = sorted(set(range(self._first_count)) - scenario.listed_attackers)
        self._sites = {device: site for site in scenario.sites for device in site.devices}
        self._retired: set[int] = set()

    def add(self, site: Site) -> None:
        self._sites |= dict.fromkeys(site.devices, site)

    def server_started(self, devices: Devices) -> set[int]:
        """Return the ids of the members under the new server's [devices] table."""
        self._retired = set(devices.retired)
        return set(range(devices.count)) - self._retired

    def may_be_refused(self, site: Site, error: Exception) -> bool:
        """Return True if a site has retired, or is new and has reached an earlier server."""
        if "has been retired" in str(error):
            return not self._retired.isdisjoint(site.devices)
        return "does not exist" in str(error) and site.devices[0] >= self._first_count

    def site_of(self, device: int) -> Site:
        return self._sites[device]

    def skips(self, device: int, round: int) -> bool:
        """Return True if a device's script calls `round.skip()` in this round."""
        return round in self._sites[device].skips

    def stepped(self, round: int, tally: Tally) -> None:
        if retired := self._retired.intersection(tally.devices):
            self._violate(f"the retired devices {sorted(retired)} count in round {round}")
        if tally.weights is None:
            return

        weights = dict(zip(tally.devices, tally.weights.tolist(), strict=True))
        for device, weight in weights.items():
            site = self._sites[device]
            if not site.is_honest:
                continue
            count = site.samples_in(round)
            if not self._uses_scripts:  # the server has split the samples itself
                count = subset_size(self._data_owners.index(device), len(self._data_owners))
            is_capped = weight < count and weight == max(weights.values())
            if weight != count and not is_capped:
                self._violate(f"device {device} has {count} samples, but the weight {weight}")
