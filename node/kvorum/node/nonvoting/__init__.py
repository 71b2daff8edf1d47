"""What the control processes of host nodes and edges share: they have no vote and no slots."""
