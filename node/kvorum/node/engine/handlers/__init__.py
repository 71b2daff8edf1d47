"""Event handlers, grouped by operation. `Engine` maps each event class to one method here."""
