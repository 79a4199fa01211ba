"""Brings an output in line with one listing of a job's inputs.

To *reconcile* an input is to count its valid results, to schedule its outdated ones for deletion, and to return the
work that it still needs. `finished.py` and `missing.py` judge the results, and `removals.py` deletes them.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache

from gwm.common.console import counted, say_once
from gwm.config import PrepareConfig, SegmentConfig
from gwm.formats.dataset import Dataset
from gwm.formats.manifest import name_hash
from gwm.formats.names import delete_image_files
from gwm.inputs.kinds import Source
from gwm.inputs.still_images import StillImages
from gwm.resume.corrections import correct_rows
from gwm.resume.finished import EarlierCounts, FinishedInputs
from gwm.resume.members import compared, with_earlier_members
from gwm.resume.missing import JobScope, Missing, MissingCounts
from gwm.resume.removals import Removals
from gwm.resume.renames import renamed_inputs
from gwm.resume.rewritten import RewrittenInputs
from gwm.resume.units import Input, Outcome


class Reconciler:
    """Reconciles each listed input with the output, and at the end the inputs that the listing has not shown."""

    def __init__(
        self,
        config: PrepareConfig | SegmentConfig,
        output: Dataset,
        rewritten: RewrittenInputs,
        *,
        retry: bool,
        may_delete: bool,
        before_deleting: Callable[[], None],
        is_dry: bool,
    ) -> None:
        """Prepares for one listing.

        Args:
            config: the job's options.
            output: the job's output.
            rewritten: what checks inputs against its manifest.
            retry: whether images and frames without a mask are tried again.
            may_delete: whether any result may be deleted.
            before_deleting: marks the output as unfinished, so that a kill cannot leave it finished without a result.
            is_dry: whether this is a dry run, which corrects no rows.
        """
        self._spec = config.videos if isinstance(config, PrepareConfig) else config.images
        self._is_flow = isinstance(config, PrepareConfig)
        self._prune = config.prune
        self._output = output
        self._rewritten = rewritten
        self._manifest = rewritten.manifest
        self._may_delete = may_delete
        self._before_deleting = before_deleting
        self._is_dry = is_dry
        frames = config.frames if isinstance(config, SegmentConfig) else None
        self.finished = FinishedInputs(output, rewritten, retry=retry, frames=frames)
        self._scope = JobScope(output, self._spec, prune=config.prune)
        self._removals = Removals(output, self._manifest)
        self._counts = EarlierCounts()
        self._missing_counts = MissingCounts(self._scope)
        self._num_gone = 0
        """How many inputs are gone, apart from those that were only renamed."""
        self._has_list = False
        """Whether any input comes from a list file."""
        self._has_unchecked = False
        """Whether a list names finished inputs that are remote, so that it is not known if they have changed."""

    def reconcile_stills(self, images: StillImages) -> StillImages:
        """Reconciles listed images, and returns those that need work. Only changed or failed ones are taken singly."""
        finished_chunks, needs_work, needs_check = self.finished.split_off_untouched_images(images)
        self._counts.add_image_chunks(finished_chunks)
        if needs_check.any():
            checked = [*images.where(needs_check.tolist())]
            left = {
                each.url for each in self.reconcile_unchanged_images(checked) if self.reconcile_image(each)
            }
            needs_work[needs_check] = [each.url in left for each in checked]
        return images.where(needs_work.tolist()) if needs_work.any() else images[:0]

    def reconcile_unchanged_images(self, sources: Sequence[Source]) -> list[Source]:
        """Counts a batch's finished and unchanged images at once. Returns the inputs to reconcile one by one."""
        existing = self.finished.without_deleted(sources)
        finished_chunks, others = self.finished.split_off_unchanged_images(existing)
        self._note_list_entries(existing)
        self._counts.add_image_chunks(finished_chunks)
        return others

    def _note_list_entries(self, sources: Sequence[Source]) -> None:
        """Remembers if some of these inputs come from a list, and if changes to them would go unnoticed."""
        from_list = [source for source in sources if source.size_bytes is None]
        if not from_list:
            return
        self._has_list = True
        if not self._has_unchecked:
            self._has_unchecked = self.finished.knows_any_without_version(from_list)

    def reconcile_image(self, image: Source) -> bool:
        """Counts an image's valid result, and schedules the others for deletion. Returns whether it needs work."""
        results = self.finished.image_results(image)
        for result in results.outdated:
            self._removals.schedule_result(image.name, result.entry)
        if results.valid is not None:
            num_errors = 1 if results.valid.has_error else 0
            self._counts.add_image_chunks([results.valid.entry], num_errors)
            return False
        had_mask = any(not result.has_error for result in results.outdated)
        if had_mask:  # an error, or a run without `cutouts`, would not overwrite its files
            self._removals.schedule_image_files(image.name)
        return True

    def reconcile_video(self, video: Source, max_units: int | None) -> Input | None:
        """Schedules the outdated results of a video or archive for deletion, and returns its remaining work.

        If it has none, it is counted as finished. A frame budget allows it `max_units` more units.
        """
        if video.members:
            video = self._reconcile_members(video, max_units)
        results = self.finished.video_results(video)
        for entry in results.outdated:
            self._removals.schedule_result(video.name, entry)
            if not entry.video_units:  # an animation that was read as a still image
                self._removals.schedule_image_files(video.name)
        for name, chunk in self.finished.stills_replaced_by(video):
            self._removals.schedule_result(name, chunk)
            self._removals.schedule_image_files(name)
        work = self.finished.remaining_work(video, results, max_units)
        if work is None:
            self._counts.add_video(results.settled)
        return work

    def _reconcile_members(self, archive: Source, max_units: int | None) -> Source:
        """Settles an archive of which a list names some members, and returns it with those that its plan needs.

        With `prune`, one that has lost a row is processed again. Otherwise its earlier members keep their results.
        """
        units = self._manifest.current(archive)
        if (
            units
            and self._prune
            and self._scope.is_whole_output
            and compared(archive, self._output, units)[1]
        ):
            self._manifest.mark_changed(archive.name)
            return archive
        if not units or not self._is_flow:  # the worker that plans masks reads which members they have
            return archive
        if archive.name in self._rewritten.archives_to_reread:
            if not compared(archive, self._output, units)[0]:
                self._rewritten.accept(archive)
            elif max_units == 0:
                self._rewritten.archives_to_reread.discard(archive.name)
        return with_earlier_members(archive, (entry.source for entry in units if entry.is_video))

    def reconcile_missing(
        self, is_in_part: Callable[[int], bool], new_inputs: Callable[[], Iterable[Source]]
    ) -> None:
        """Counts the inputs that the complete listing has not shown, and with `prune=true` prunes those that are gone.

        Renamed inputs, and videos whose frames are now still images, are scheduled for deletion in any case.
        `is_in_part` tells by the hash of its name whether `part=` assigns an input to this job; all others are left
        alone. `new_inputs` lists the inputs without results, of all parts.
        """

        @cache  # a video has many units
        def is_replaced_by_stills(video_name: str) -> bool:
            return not self._has_list and self.finished.is_replaced_by_stills(
                video_name, self._scope.includes
            )

        for entry, name_hashes in self.finished.not_looked_up():
            missing = Missing(entry, set(filter(is_in_part, name_hashes)))
            if not missing.name_hashes:
                continue
            if entry.is_video and is_replaced_by_stills(entry.source):
                self._removals.schedule_result(entry.source, entry)
            elif self._prune and self._may_delete:
                self._missing_counts.add_known(missing, gone=self._prune_gone(missing))
            else:
                self._missing_counts.add(missing)
        self._missing_counts.count_unread()
        gone = self._missing_counts.gone
        looks_for_renames = not self._prune and (self._may_delete or self._is_dry)
        renamed = renamed_inputs(self._manifest, gone, new_inputs) if gone and looks_for_renames else set()
        if renamed and self._may_delete:
            for entry, name_hashes in self.finished.not_looked_up():
                if own := name_hashes & renamed:
                    self._prune_gone(Missing(entry, own))
        self._num_gone = len(gone) - len(renamed)
        self._counts.add_gone(self._num_gone)

    def _prune_gone(self, missing: Missing) -> set[int]:
        """Schedules the results of those of a unit's missing inputs that are gone for deletion; returns their hashes.

        The files of loose images are deleted at once, so that their names need not be kept.
        """
        gone_names = self._scope.gone_names(missing)
        for name in gone_names:
            self._removals.schedule_result(name, missing.entry)
        is_image_chunk = not missing.entry.video_units
        if is_image_chunk and gone_names:
            self._before_deleting()
            delete_image_files(gone_names, self._output)
        return {name_hash(name) for name in gone_names}

    def update_output(self) -> None:
        """Writes corrected keys and `keep_columns` into the shards, and deletes the scheduled results if allowed."""
        shards_to_correct = self._rewritten.take_described()
        if shards_to_correct and not self._is_dry:
            correct_rows(self._output, shards_to_correct, self._manifest)
        if self._may_delete and self._removals.has_any:
            self._before_deleting()
            self._removals.delete_scheduled()
        self._removals.clear_schedule()

    def drain_counts(self) -> Iterator[Outcome]:
        """Yields the counts of earlier runs' work that was found since the last call."""
        return self._counts.drain()

    def warn_of_stale_results(self) -> None:
        """Tells the user which results are out of date, or may be, and yet stay in the output."""
        url = self._output.url
        num_gone = self._num_gone
        num_of_other_jobs = self._missing_counts.num_of_other_jobs
        if num_gone and not self._prune:
            say_once(
                f"gwm: {url} still has the results of {counted(num_gone, 'input')} that {self._spec} no "
                "longer has, as after deleting or correcting; prune=true removes them."
            )
        if num_of_other_jobs and self._has_list:
            say_once(
                f"gwm: {url} also has the results of {counted(num_of_other_jobs, 'input')} that {self._spec} "
                "does not list. They may be another job's, so even prune=true keeps them; a new output has none."
            )
        if self._has_unchecked:
            say_once(
                "gwm: some remote files of the list are not checked for changes, as they are too many or their "
                "version is unknown; to have one processed again, run once without its row and with prune=true.",
                logging.INFO,
            )
