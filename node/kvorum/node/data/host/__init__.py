"""The parts of a data process that concern host nodes' blocks."""
