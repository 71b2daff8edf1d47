import base64
import hashlib
import io
from urllib.parse import quote

import pytest

from kvorum.client.prompts import images
from kvorum.client.prompts.images import image_key
from kvorum.core.errors import InvalidArgumentError, TooLargeError

PNG = b"\x89PNG\r\n\x1a\n" + bytes(range(256)) + b"\xff\xfe"
TEXT = base64.b64encode(PNG).decode()


def test_all_forms_of_an_image_have_the_same_key(tmp_path):
    path = tmp_path / "image.png"
    path.write_bytes(PNG)
    with path.open("rb") as file:
        file.read(5)
        forms = [
            path,
            file,
            io.BytesIO(PNG),
            bytearray(PNG),
            memoryview(PNG),
            TEXT,
            base64.encodebytes(PNG).decode(),
            base64.urlsafe_b64encode(PNG).decode().rstrip("="),
            f"data:image/png;base64,{TEXT}",
            f"DATA:image/png;name=a;BASE64,{quote(TEXT)}",
            f"data:image/png,{quote(PNG)}",
        ]
        assert {image_key(form) for form in forms} == {hashlib.sha256(PNG).hexdigest()}
        assert file.tell() == 5


def test_a_string_is_never_opened(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.png", "logo"):  # the second is valid base64
        (tmp_path / name).write_bytes(PNG)
        for text in (name, str(tmp_path / name), (tmp_path / name).as_uri()):
            with pytest.raises(InvalidArgumentError, match=r"pathlib\.Path"):
                image_key(text)


def test_unusable_images_are_refused(tmp_path):
    closed = io.BytesIO(PNG)
    closed.close()
    unusable = [b"", "", None, 7, "图", "data:;base64,?", io.StringIO(TEXT), closed]
    for image in [*unusable, tmp_path, tmp_path / "absent"]:
        with pytest.raises(InvalidArgumentError, match="field: image"):
            image_key(image)


def test_reading_an_endless_stream_stops_at_the_limit(monkeypatch):
    class Endless:
        def read(self, size):
            return bytes(size)

    monkeypatch.setattr(images, "IMAGE_BYTES_MAX", 100)
    for image in (Endless(), PNG, TEXT):
        with pytest.raises(TooLargeError):
            image_key(image)
