"""Run these with `python manage.py test`. They get a cluster of their own."""

from django.contrib.auth.models import User
from django.test import TestCase

from guestbook.models import Entry


class SigningTest(TestCase):
    def test_only_entries_without_links_are_published(self) -> None:
        self.client.force_login(User.objects.create_user("ann"))

        with self.captureOnCommitCallbacks(execute=True):
            self.client.post("/", {"text": "Lovely place"})
            self.client.post("/", {"text": "Visit http://spam.example"})

        published = Entry.objects.filter(is_published=True)
        self.assertEqual([entry.text for entry in published], ["Lovely place"])
